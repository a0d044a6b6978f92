//! DescribeTier and AdoptTier: the manifests of tiered partitions, and the ownership of their objects.
//!
//! Invariant: only a cluster with the id of the tier's owner adopts it, so a copy for a drill never can.

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        AdoptTierRequest, AdoptTierResponse, DescribeTierRequest, DescribeTierResponse,
        describe_tier::{TierGap, TieredPartition},
    },
};

use super::{
    Operation, Progress, RequestContext, access, done,
    security_changes::{Decided, confirmed},
    wait, work,
};
use crate::{broker::Broker, codec::Codec, ids::Waiter, time::Now, waits::ControllerError};

pub(super) fn describe(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: DescribeTierRequest,
) -> Progress {
    if let Err(error_code) = access(broker, context).cluster(Operation::Describe) {
        return done(context, &DescribeTierResponse { error_code, ..Default::default() });
    }
    let (image, mut partitions) = (broker.image(), Vec::new());
    let topics = image.topics().filter(|topic| request.topic.as_deref().is_none_or(|name| name == topic.name.as_str()));
    for (tier, topic) in image.tier().into_iter().cycle().zip(topics) {
        let is_tiered = topic.configs.is_tiered();
        for (partition, partition_index) in topic.partitions.iter().zip(0..) {
            let replica = broker.replicas.get(&partition.group).filter(|replica| replica.is_serving());
            let state = replica.and_then(|replica| replica.partition()).map(|partition| &partition.state);
            if is_tiered || state.is_some_and(|state| state.manifest().is_used()) {
                let gaps = state.into_iter().flat_map(|state| state.gaps().iter());
                partitions.push(TieredPartition {
                    topic: topic.name.as_str().into(),
                    partition_index,
                    directory: tier.directory(partition.group, topic.id).into(),
                    is_leader: state.is_some(),
                    kept_start: state.map_or(0, |state| state.kept_start().0),
                    local_start: state.map_or(0, |state| state.local_start().0),
                    rows: state.map(|state| state.manifest().rows().to_bytes()).unwrap_or_default().into(),
                    gaps: gaps.map(|gap| TierGap { start_offset: gap.start.0, end_offset: gap.end.0 }).collect(),
                });
            }
        }
    }
    let response = DescribeTierResponse {
        location: broker.config.remote_storage.as_deref().map(Into::into),
        tier_id: image.tier().map(|tier| tier.id.to_string().into()),
        partitions,
        ..Default::default()
    };
    work::charge(broker, response.partitions.iter().map(|partition| partition.rows.len()).sum());
    done(context, &response)
}

pub(super) fn adopt(broker: &mut Broker, now: Now, context: &RequestContext, request: AdoptTierRequest) -> Progress {
    if let Err(code) = access(broker, context).cluster(Operation::Alter) {
        return adopted(context, Err(code.into()));
    }
    confirmed(broker, now, context, request, |broker, _, context, request, read| {
        let checked = read.map_err(|(code, message)| ControllerError::new(code, message)).and_then(|()| check(broker));
        if checked.is_err() || request.validate_only {
            return adopted(context, checked);
        }
        match broker.storage.tier_mut().adopt(Waiter { request: context.id, part: 0 }) {
            Ok(()) => {
                wait((), |_, _, context, (), Decided::Controller { outcome }| adopted(context, outcome.map(drop)))
            }
            Err(error) => adopted(context, Err(error)),
        }
    })
}

fn check(broker: &Broker) -> Result<(), ControllerError> {
    let reason = match broker.image().tier().filter(|tier| tier.is_used) {
        None => "the cluster has never tiered a topic, so it has nothing to adopt".to_owned(),
        Some(tier) if Some(tier.owner) != broker.process.cluster_id() => format!(
            "the tier belongs to cluster {}; a copy with another id may read it, but never adopt it",
            tier.owner
        ),
        Some(_) if broker.config.remote_storage.is_none() => {
            format!("node {} has no remote_storage", broker.config.node)
        }
        Some(_) => return Ok(()),
    };
    Err(ControllerError::new(ErrorCode::PolicyViolation, reason))
}

fn adopted(context: &RequestContext, result: Result<(), ControllerError>) -> Progress {
    let (error_code, error_message) = result.err().map(|it| (it.code, Some(it.message.into()))).unwrap_or_default();
    done(context, &AdoptTierResponse { error_code, error_message, ..Default::default() })
}
