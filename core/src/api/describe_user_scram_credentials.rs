//! DescribeUserScramCredentials: nobody logs in, so no user has any.

use std::collections::BTreeMap;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
        describe_user_scram_credentials::DescribeUserScramCredentialsResult,
    },
    wire::Str,
};

use super::{Progress, RequestContext, done};
use crate::{broker::Broker, time::Now};

pub(super) fn start(
    _: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: DescribeUserScramCredentialsRequest,
) -> Progress {
    let mut times: BTreeMap<Str, usize> = BTreeMap::new();
    for user in request.users.into_iter().flatten() {
        *times.entry(user.name).or_default() += 1;
    }
    let results = times.into_iter().map(|(user, times)| {
        let (error_code, message) = match times {
            1 => (ErrorCode::ResourceNotFound, "the user has no SCRAM credentials"),
            _ => (ErrorCode::DuplicateResource, "the user is named more than once"),
        };
        DescribeUserScramCredentialsResult {
            user,
            error_code,
            error_message: Some(Str::from_static(message)),
            ..Default::default()
        }
    });
    done(context, &DescribeUserScramCredentialsResponse { results: results.collect(), ..Default::default() })
}
