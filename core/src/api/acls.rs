//! DescribeAcls, CreateAcls and DeleteAcls (KIP-140). Without a cluster key each responds with SECURITY_DISABLED, as
//! Kafka does without an authorizer: MirrorMaker 2 and administration tools treat that as "no ACLs".

use std::collections::BTreeSet;

use kauri_protocol::{
    acl::{ANY, CLUSTER_NAME, MATCH, Pattern, Permission, SUPER_USERS_NAME},
    error::ErrorCode,
    messages::{
        CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest,
        DescribeAclsResponse,
        create_acls::{AclCreation, AclCreationResult},
        delete_acls::{DeleteAclsFilter, DeleteAclsFilterResult, DeleteAclsMatchingAcl},
        describe_acls::{AclDescription, DescribeAclsResource},
    },
    wire::Str,
};

use super::{
    Operation, Progress, RequestContext, Resource, access, done,
    security_changes::{Invalid, Results, confirmed, result_of, submit},
};
use crate::{
    broker::Broker,
    limits::{SECURITY_ENTRIES_MAX, SECURITY_NAME_BYTES_MAX},
    metadata::security::{Acl, Change, Host},
    time::Now,
};

/// The limit on filter-to-ACL comparisons per request, because they block the core's thread.
const COMPARISONS_MAX: usize = 200 * SECURITY_ENTRIES_MAX;

pub(super) fn describe(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: DescribeAclsRequest,
) -> Progress {
    let filter = DeleteAclsFilter {
        resource_type_filter: request.resource_type_filter,
        resource_name_filter: request.resource_name_filter,
        pattern_type_filter: request.pattern_type_filter,
        principal_filter: request.principal_filter,
        host_filter: request.host_filter,
        operation: request.operation,
        permission_type: request.permission_type,
    };
    let checked = authorize(broker, context, Operation::Describe).and_then(|()| check(&filter));
    let (error_code, error_message) = result_of(&checked);
    let mut resources: Vec<DescribeAclsResource> = Vec::new();
    for acl in
        broker.image().security().acls().iter().take_while(|_| checked.is_ok()).filter(|acl| matches(&filter, acl))
    {
        let DeleteAclsMatchingAcl {
            resource_type,
            resource_name,
            pattern_type,
            principal,
            host,
            operation,
            permission_type,
            ..
        } = to_wire(&acl);
        let key = (resource_type, pattern_type, &resource_name);
        if resources.last().is_none_or(|last| (last.resource_type, last.pattern_type, &last.resource_name) != key) {
            resources.push(DescribeAclsResource { resource_type, resource_name, pattern_type, acls: Vec::new() });
        }
        resources.last_mut().expect("the ACL's resource was just found or pushed").acls.push(AclDescription {
            principal,
            host,
            operation,
            permission_type,
        });
    }
    done(context, &DescribeAclsResponse { error_code, error_message, resources, ..Default::default() })
}

pub(super) fn create(broker: &mut Broker, now: Now, context: &RequestContext, request: CreateAclsRequest) -> Progress {
    let authorized = authorize(broker, context, Operation::Alter);
    let (mut response, mut changes) = (CreateAclsResponse::default(), Vec::new());
    for creation in &request.creations {
        let acl = authorized.and_then(|()| parse(creation));
        let (error_code, error_message) = result_of(&acl);
        response.results.push(AclCreationResult { error_code, error_message });
        changes.extend(acl.map(Change::AddAcl));
    }
    submit(broker, now, context, changes, response)
}

pub(super) fn delete(broker: &mut Broker, now: Now, context: &RequestContext, request: DeleteAclsRequest) -> Progress {
    match authorize(broker, context, Operation::Alter) {
        Ok(()) => confirmed(broker, now, context, request, delete_matching),
        refused @ Err(_) => delete_matching(broker, now, context, request, refused),
    }
}

fn delete_matching(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: DeleteAclsRequest,
    ready: Result<(), Invalid>,
) -> Progress {
    let all: Vec<Acl> = broker.image().security().acls().iter().take_while(|_| ready.is_ok()).collect();
    let (mut response, mut removed, mut listed) = (DeleteAclsResponse::default(), BTreeSet::new(), 0);
    for (position, filter) in request.filters.iter().enumerate() {
        let has_room = position * all.len() < COMPARISONS_MAX && listed < SECURITY_ENTRIES_MAX;
        let too_many = (ErrorCode::InvalidRequest, "the request has too many filters: send this one again");
        let checked = ready.and_then(|()| check(filter)).and(has_room.then_some(()).ok_or(too_many));
        let matching: Vec<&Acl> =
            all.iter().take_while(|_| checked.is_ok()).filter(|acl| matches(filter, acl)).collect();
        let (error_code, error_message) = result_of(&checked);
        let matching_acls = matching.iter().copied().map(to_wire).collect();
        response.filter_results.push(DeleteAclsFilterResult { error_code, error_message, matching_acls });
        listed += matching.len();
        removed.extend(matching);
    }
    submit(broker, now, context, removed.into_iter().cloned().map(Change::RemoveAcl).collect(), response)
}

fn authorize(broker: &Broker, context: &RequestContext, operation: Operation) -> Result<(), Invalid> {
    if broker.config.security.is_none() {
        return Err((ErrorCode::SecurityDisabled, "this cluster has no access rules: give its nodes a cluster_key"));
    }
    access(broker, context).cluster(operation).map_err(|code| (code, code.message()))
}

pub(super) fn parse(creation: &AclCreation) -> Result<Acl, Invalid> {
    let invalid = |message| (ErrorCode::InvalidRequest, message);
    let unknown = invalid("an ACL names one resource type, pattern type, operation and permission");
    let fits = |name: &&str| (1..=SECURITY_NAME_BYTES_MAX).contains(&name.len());
    let user = creation.principal.strip_prefix("User:").filter(fits);
    let name = Some(creation.resource_name.as_str()).filter(fits);
    let acl = Acl {
        resource: Resource::from_code(creation.resource_type).ok_or(unknown)?,
        pattern: Pattern::from_code(creation.resource_pattern_type).ok_or(unknown)?,
        operation: Operation::from_code(creation.operation).ok_or(unknown)?,
        permission: Permission::from_code(creation.permission_type).ok_or(unknown)?,
        name: name.ok_or(invalid("a resource name has 1 to 1024 bytes"))?.into(),
        user: user.ok_or(invalid("a principal is User:NAME or User:*; other types would never match"))?.into(),
        host: Host::parse(&creation.host)
            .ok_or(invalid("a host is *, an IP address, or a network such as 10.0.0.0/8"))?,
    };
    if acl.resource == Resource::Cluster && ![CLUSTER_NAME, SUPER_USERS_NAME].contains(&&*acl.name) {
        return Err(invalid("the name of the cluster resource is kafka-cluster"));
    }
    Ok(acl)
}

fn check(filter: &DeleteAclsFilter) -> Result<(), Invalid> {
    let is_known = (filter.resource_type_filter == ANY || Resource::from_code(filter.resource_type_filter).is_some())
        && ([ANY, MATCH].contains(&filter.pattern_type_filter)
            || Pattern::from_code(filter.pattern_type_filter).is_some())
        && (filter.operation == ANY || Operation::from_code(filter.operation).is_some())
        && (filter.permission_type == ANY || Permission::from_code(filter.permission_type).is_some());
    is_known.then_some(()).ok_or((ErrorCode::InvalidRequest, "the filter has an unknown element"))
}

fn matches(filter: &DeleteAclsFilter, acl: &Acl) -> bool {
    let fits = |wanted: i8, code: i8| wanted == ANY || wanted == code;
    let has_name = match filter.resource_name_filter.as_deref() {
        None => true,
        Some(name) if filter.pattern_type_filter == MATCH => acl.applies_to(name),
        Some(name) => name == &*acl.name,
    };
    has_name
        && (filter.pattern_type_filter == MATCH || fits(filter.pattern_type_filter, acl.pattern as i8))
        && fits(filter.resource_type_filter, acl.resource as i8)
        && fits(filter.operation, acl.operation as i8)
        && fits(filter.permission_type, acl.permission as i8)
        && filter.principal_filter.as_ref().is_none_or(|principal| principal.strip_prefix("User:") == Some(&acl.user))
        && filter.host_filter.as_deref().is_none_or(|host| host == acl.host.as_str())
}

fn to_wire(acl: &Acl) -> DeleteAclsMatchingAcl {
    DeleteAclsMatchingAcl {
        resource_type: acl.resource as i8,
        resource_name: Str::from(&*acl.name),
        pattern_type: acl.pattern as i8,
        principal: Str::from(format!("User:{}", acl.user)),
        host: Str::from(acl.host.as_str()),
        operation: acl.operation as i8,
        permission_type: acl.permission as i8,
        ..Default::default()
    }
}

impl Results for CreateAclsResponse {
    fn results(&mut self) -> impl Iterator<Item = (&mut ErrorCode, &mut Option<Str>)> {
        self.results.iter_mut().map(|result| (&mut result.error_code, &mut result.error_message))
    }
}

impl Results for DeleteAclsResponse {
    fn results(&mut self) -> impl Iterator<Item = (&mut ErrorCode, &mut Option<Str>)> {
        self.filter_results.iter_mut().map(|result| (&mut result.error_code, &mut result.error_message))
    }
}
