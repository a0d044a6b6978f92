//! Obtains and renews the producer id and epoch of an idempotent producer (KIP-98).
//!
//! To reset its sequence numbers, the producer keeps its id and raises its epoch (KIP-360). A partition that has seen
//! the new epoch refuses a failed batch still in transit. With a new id, that batch could be written late.

use kauri_protocol::{
    error::ErrorCode,
    messages::{InitProducerIdRequest, Response},
};

use super::{config::ProducerConfig, partition::ProducerIdAndEpoch, record::FailureReason};
use crate::{
    cluster::{CallError, CallId, Cluster, Target},
    io::{Monotonic, Now},
};

#[derive(Debug)]
pub(super) enum IdentityState {
    /// The producer is not idempotent.
    NotNeeded,
    Wanted {
        not_before: Monotonic,
    },
    Requested(CallId),
    Known(ProducerIdAndEpoch),
    /// Assigned by the transaction coordinator, which alone can raise the epoch.
    Transactional(ProducerIdAndEpoch),
}

impl IdentityState {
    pub(super) fn new(config: &ProducerConfig) -> Self {
        if config.is_idempotent() { Self::Wanted { not_before: Monotonic::default() } } else { Self::NotNeeded }
    }

    pub(super) fn current(&self) -> Option<ProducerIdAndEpoch> {
        match self {
            Self::NotNeeded | Self::Wanted { .. } | Self::Requested(_) => None,
            Self::Known(identity) | Self::Transactional(identity) => Some(*identity),
        }
    }

    /// Whether the producer still lacks the id that it needs to give batches sequence numbers.
    pub(super) fn is_missing(&self) -> bool {
        matches!(self, Self::Wanted { .. } | Self::Requested(_))
    }

    /// Abandons the identity: raises the epoch, or requests a new id if the epochs are exhausted.
    pub(super) fn give_up(&mut self, identity: ProducerIdAndEpoch) {
        if matches!(self, Self::Known(known) if *known == identity) {
            *self = match identity.epoch.checked_add(1) {
                Some(epoch) => Self::Known(ProducerIdAndEpoch { epoch, ..identity }),
                None => Self::Wanted { not_before: Monotonic::default() },
            };
        }
    }

    pub(super) fn poll(&mut self, now: Now, cluster: &mut Cluster) {
        if let Self::Wanted { not_before } = *self
            && not_before <= now.monotonic
        {
            let request = InitProducerIdRequest { transaction_timeout_ms: i32::MAX, ..Default::default() };
            *self = Self::Requested(cluster.call(now, Target::Any, request));
        }
    }

    pub(super) fn next_deadline(&self, now: Monotonic) -> Option<Monotonic> {
        match self {
            Self::Wanted { not_before } => Some(*not_before).filter(|at| *at > now),
            Self::NotNeeded | Self::Requested(_) | Self::Known(_) | Self::Transactional(_) => None,
        }
    }

    pub(super) fn is_wanted(&self) -> bool {
        matches!(self, Self::Wanted { .. })
    }

    pub(super) fn awaits(&self, call: CallId) -> bool {
        matches!(self, Self::Requested(in_flight) if *in_flight == call)
    }

    /// Handles the outcome of InitProducerId. Returns the failure if it is not retriable.
    pub(super) fn handle_response(
        &mut self,
        now: Now,
        config: &ProducerConfig,
        outcome: Result<Response, CallError>,
    ) -> Option<FailureReason> {
        *self = Self::Wanted { not_before: now.monotonic + config.retry_pause };
        let response = match outcome {
            Ok(Response::InitProducerId(response)) => response,
            Ok(_) => unreachable!("a response is decoded as its request's API"),
            Err(CallError::Send(error)) => return Some(error.into()),
            Err(CallError::Disconnected | CallError::TimedOut | CallError::Unreachable(_)) => return None,
        };
        match response.error_code {
            // A negative id or epoch is invalid, so retry.
            ErrorCode::None if response.producer_id < 0 || response.producer_epoch < 0 => None,
            ErrorCode::None => {
                *self = Self::Known(ProducerIdAndEpoch { id: response.producer_id, epoch: response.producer_epoch });
                None
            }
            error if error.is_retriable() => None,
            error => Some(FailureReason::Refused { error, message: None }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abandoning_an_identity_raises_the_epoch_until_a_new_id_is_needed() {
        let first = ProducerIdAndEpoch { id: 7, epoch: i16::MAX - 1 };
        let last = ProducerIdAndEpoch { id: 7, epoch: i16::MAX };
        let mut state = IdentityState::Known(first);
        state.give_up(first);
        assert_eq!(state.current(), Some(last));
        state.give_up(first);
        assert_eq!(state.current(), Some(last), "giving up an old producer epoch keeps the current one");
        state.give_up(last);
        assert!(state.is_missing());
    }
}
