//! UpdateFeatures: an operator finalizes the feature level after an upgrade.
//!
//! Invariant: levels never decrease. `transaction.version` rises automatically, so only its current level is accepted.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        UpdateFeaturesRequest, UpdateFeaturesResponse,
        update_features::{KAURI_VERSION, TRANSACTION_VERSION, UpdatableFeatureResult},
    },
    wire::Str,
};

use super::{
    Operation, Progress, RequestContext, access,
    api_versions::FIXED_FEATURES,
    done,
    security_changes::{Decided, confirmed},
    wait,
};
use crate::{
    broker::Broker,
    ids::{FeatureLevel, Waiter},
    metadata::{MetadataCommand, MetadataImage, commands::FinalizeLevel},
    time::Now,
    waits::ControllerError,
};

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: UpdateFeaturesRequest,
) -> Progress {
    if let Err(code) = access(broker, context).cluster(Operation::Alter) {
        return finish(context, Err(code.into()));
    }
    confirmed(broker, now, context, request, |broker, now, context, request, read| {
        let read = read.map_err(|(code, message)| ControllerError::new(code, message));
        let command = match read.and_then(|()| command(broker.image(), &request)) {
            Ok(command) => command,
            Err(error) => return finish(context, Err(error)),
        };
        let features: Vec<Str> = request.feature_updates.iter().map(|update| update.feature.as_str().into()).collect();
        let Some(command) = command.filter(|_| !request.validate_only) else { return finish(context, Ok(features)) };
        let waiter = Waiter { request: context.id, part: 0 };
        let command = MetadataCommand::FinalizeLevel(command);
        match broker.cluster.controller_client_mut().call(now.monotonic, command, waiter) {
            Ok(()) => wait(features, |_, _, context, features, Decided::Controller { outcome }| {
                finish(context, outcome.map(|_| features))
            }),
            Err(error) => finish(context, Err(error)),
        }
    })
}

/// Builds the command, or `None` if nothing changes. As in Kafka, one invalid update fails all.
fn command(image: &MetadataImage, request: &UpdateFeaturesRequest) -> Result<Option<FinalizeLevel>, ControllerError> {
    let invalid = |message: &str| ControllerError::new(ErrorCode::InvalidUpdateVersion, message);
    let (mut command, mut seen) = (None, BTreeSet::new());
    for update in &request.feature_updates {
        let (feature, level) = (update.feature.as_str(), update.max_version_level);
        if !seen.insert(feature) {
            return Err(ControllerError::new(ErrorCode::InvalidRequest, "a feature is named twice"));
        }
        match feature {
            KAURI_VERSION => {
                let level = FeatureLevel(u8::try_from(level.max(0)).unwrap_or(u8::MAX));
                FinalizeLevel(level).check(image)?;
                if level > image.level() && (update.allow_downgrade || update.upgrade_type != 1) {
                    return Err(invalid("a downgrade cannot raise a level: ask for an upgrade"));
                }
                command = (level > image.level()).then_some(FinalizeLevel(level));
            }
            TRANSACTION_VERSION if level == image.transaction_version().into() => {}
            TRANSACTION_VERSION => return Err(invalid("the cluster sets transaction.version itself")),
            _ if FIXED_FEATURES.iter().any(|(name, fixed)| *name == feature && level == (*fixed).into()) => {}
            _ if FIXED_FEATURES.iter().any(|(name, _)| *name == feature) => {
                return Err(invalid(&format!("{feature} is always on, and its level cannot change")));
            }
            // Disabling an unsupported feature is a no-op.
            _ if level == 0 => {}
            _ => return Err(invalid("there is no such feature; only kauri.version can be changed")),
        }
    }
    Ok(command)
}

fn finish(context: &RequestContext, result: Result<Vec<Str>, ControllerError>) -> Progress {
    let response = match result {
        Ok(features) => {
            let results = features.into_iter().map(|feature| UpdatableFeatureResult { feature, ..Default::default() });
            UpdateFeaturesResponse { results: results.collect(), ..Default::default() }
        }
        Err(error) => UpdateFeaturesResponse {
            error_code: error.code,
            error_message: Some(error.message.into()),
            ..Default::default()
        },
    };
    done(context, &response)
}
