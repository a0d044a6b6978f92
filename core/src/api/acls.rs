//! DescribeAcls, CreateAcls and DeleteAcls: there are no access rules, and each of them says so with SECURITY_DISABLED, as Kafka
//! does without an authorizer. MirrorMaker 2 and administration tools take that for "no rules here".

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest,
        DescribeAclsResponse, create_acls::AclCreationResult, delete_acls::DeleteAclsFilterResult,
    },
    wire::Str,
};

use super::{Progress, RequestContext, done};
use crate::{broker::Broker, time::Now};

const MESSAGE: &str = "this cluster has no access rules";

pub(super) fn describe(_: &mut Broker, _: Now, context: &RequestContext, _: DescribeAclsRequest) -> Progress {
    let response = DescribeAclsResponse {
        error_code: ErrorCode::SecurityDisabled,
        error_message: Some(Str::from_static(MESSAGE)),
        ..Default::default()
    };
    done(context, &response)
}

pub(super) fn create(_: &mut Broker, _: Now, context: &RequestContext, request: CreateAclsRequest) -> Progress {
    let result =
        AclCreationResult { error_code: ErrorCode::SecurityDisabled, error_message: Some(Str::from_static(MESSAGE)) };
    done(context, &CreateAclsResponse { results: vec![result; request.creations.len()], ..Default::default() })
}

pub(super) fn delete(_: &mut Broker, _: Now, context: &RequestContext, request: DeleteAclsRequest) -> Progress {
    let result = DeleteAclsFilterResult {
        error_code: ErrorCode::SecurityDisabled,
        error_message: Some(Str::from_static(MESSAGE)),
        ..Default::default()
    };
    done(context, &DeleteAclsResponse { filter_results: vec![result; request.filters.len()], ..Default::default() })
}
