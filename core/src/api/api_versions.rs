//! ApiVersions: what this broker speaks.

use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    messages::{
        ApiVersionsRequest, ApiVersionsResponse,
        api_versions::{ApiVersion, FinalizedFeatureKey, SupportedFeatureKey},
    },
    wire::Str,
};

use super::{Progress, RequestContext, respond, respond_in_version};
use crate::{broker::Broker, metadata::node::TRANSACTION_VERSION, session::Reply, time::Now};

pub(super) fn start(broker: &mut Broker, _: Now, context: &RequestContext, request: ApiVersionsRequest) -> Progress {
    Progress::Done(answer(context, request, broker.image().transaction_version()))
}

/// `finalized`: the cluster's `transaction.version`; 0 if there is none yet, or this node does not know it.
pub(super) fn answer(context: &RequestContext, request: ApiVersionsRequest, finalized: u8) -> Reply {
    let named = context.version < 3
        || (is_software_name(&request.client_software_name) && is_software_name(&request.client_software_version));
    if !named {
        return respond(context, &ApiVersionsResponse { error_code: ErrorCode::InvalidRequest, ..Default::default() });
    }
    let name = Str::from_static("transaction.version");
    let mut response = ApiVersionsResponse::from_table();
    if finalized > 0 {
        // The only feature only grows, so its level can be the epoch.
        response.finalized_features_epoch = finalized.into();
        let (name, level) = (name.clone(), finalized.into());
        response.finalized_features.push(FinalizedFeatureKey {
            name,
            max_version_level: level,
            min_version_level: level,
        });
    }
    if context.version >= 4 {
        response.supported_features.push(SupportedFeatureKey {
            name,
            min_version: 0,
            max_version: TRANSACTION_VERSION.into(),
        });
    }
    respond(context, &response)
}

/// The answer to a version that is not supported: version 0, naming the versions of this API (KIP-511).
pub(super) fn unsupported(context: &RequestContext) -> Reply {
    let advertised = ApiKey::ApiVersions.api().advertised;
    let range =
        ApiVersion { api_key: ApiKey::ApiVersions.into(), min_version: advertised.min, max_version: advertised.max };
    let body =
        ApiVersionsResponse { error_code: ErrorCode::UnsupportedVersion, api_keys: vec![range], ..Default::default() };
    respond_in_version(context, &body, 0)
}

/// KIP-511: `[a-zA-Z0-9](?:[a-zA-Z0-9\-.]*[a-zA-Z0-9])?`
fn is_software_name(name: &str) -> bool {
    let bytes = name.as_bytes();
    let (Some(first), Some(last)) = (bytes.first(), bytes.last()) else { return false };
    first.is_ascii_alphanumeric()
        && last.is_ascii_alphanumeric()
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn software_names_follow_kip_511() {
        for good in ["a", "apache-kafka-java", "2.15.0", "librdkafka"] {
            assert!(is_software_name(good), "{good}");
        }
        for bad in ["", "-a", "a-", ".", "a b", "a_b", "é"] {
            assert!(!is_software_name(bad), "{bad}");
        }
    }
}
