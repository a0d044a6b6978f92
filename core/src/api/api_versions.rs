//! ApiVersions: the API versions and features that this broker supports.

use std::ops::RangeInclusive;

use kauri_protocol::{
    api::ApiKey,
    error::ErrorCode,
    messages::{
        ApiVersionsRequest, ApiVersionsResponse,
        api_versions::{ApiVersion, FinalizedFeatureKey, SupportedFeatureKey},
        update_features::{GROUP_VERSION, KAURI_VERSION, SHARE_VERSION, TRANSACTION_VERSION},
    },
    wire::Str,
};

use super::{Progress, RequestContext, respond, respond_in_version};
use crate::{broker::Broker, ids::FeatureLevel, metadata::node, session::Reply, time::Now};

/// Kafka's features that are always on, with their levels.
pub(super) const FIXED_FEATURES: &[(&str, u8)] = &[(GROUP_VERSION, 1), (SHARE_VERSION, 2)];

pub(super) fn start(broker: &mut Broker, _: Now, context: &RequestContext, request: ApiVersionsRequest) -> Progress {
    Progress::Done(build_response(context, request, Some(broker)))
}

/// Builds the response. `broker` is `None` while the node has no metadata; then no feature is finalized.
pub(super) fn build_response(context: &RequestContext, request: ApiVersionsRequest, broker: Option<&Broker>) -> Reply {
    if let Err(error_code) = check(context, &request, broker) {
        return respond(context, &ApiVersionsResponse { error_code, ..Default::default() });
    }
    let mut response = ApiVersionsResponse::from_table();
    if let Some(broker) = broker {
        let image = broker.image();
        let levels = FeatureLevel::FIRST.0..=broker.config.newest_level.0;
        add_feature(&mut response, context, KAURI_VERSION, levels, image.level().0);
        let served = 0..=node::TRANSACTION_VERSION;
        add_feature(&mut response, context, TRANSACTION_VERSION, served, image.transaction_version());
        for &(name, level) in FIXED_FEATURES {
            add_feature(&mut response, context, name, 0..=level, level);
        }
    } else {
        // The connection may outlast the start, and the SDK sends conditions only to a build that knows them.
        add_feature(&mut response, context, KAURI_VERSION, FeatureLevel::FIRST.0..=FeatureLevel::NEWEST.0, 0);
    }
    respond(context, &response)
}

fn check(context: &RequestContext, request: &ApiVersionsRequest, broker: Option<&Broker>) -> Result<(), ErrorCode> {
    let named = context.version < 3
        || (is_software_name(&request.client_software_name) && is_software_name(&request.client_software_version));
    if !named || request.cluster_id.is_some() != (request.node_id != -1) {
        return Err(ErrorCode::InvalidRequest);
    }
    // Check that the client reached the node it meant: the address may now belong to another node (KIP-1242).
    if let (Some(expected), Some(broker)) = (&request.cluster_id, broker)
        && let Some(cluster) = broker.process.cluster_id()
        && (request.node_id != broker.config.node.0 || expected.as_str() != cluster.to_string())
    {
        return Err(ErrorCode::RebootstrapRequired);
    }
    Ok(())
}

/// `finalized` is 0 while the feature is off.
fn add_feature(
    response: &mut ApiVersionsResponse,
    context: &RequestContext,
    name: &'static str,
    supported: RangeInclusive<u8>,
    finalized: u8,
) {
    let name = Str::from_static(name);
    if finalized > 0 {
        // Levels only grow, so their sum can be the epoch.
        response.finalized_features_epoch = response.finalized_features_epoch.max(0) + i64::from(finalized);
        let (name, level) = (name.clone(), finalized.into());
        response.finalized_features.push(FinalizedFeatureKey {
            name,
            max_version_level: level,
            min_version_level: level,
        });
    }
    let (min_version, max_version) = ((*supported.start()).into(), (*supported.end()).into());
    if context.version >= 4 || min_version > 0 {
        response.supported_features.push(SupportedFeatureKey { name, min_version, max_version });
    }
}

/// The response to an unsupported version: encoded as version 0, it lists the versions of this API (KIP-511).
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
