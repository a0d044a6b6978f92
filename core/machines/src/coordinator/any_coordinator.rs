//! Erases the type of a coordinator, so that the broker holds and runs all coordinators alike.
//!
//! Invariant: state, leader, intents and replies of one Raft group belong to the same [`Coordinator`].

use std::{any::Any, fmt::Debug};

use kauri_base::{
    ids::{FeatureLevel, MachineKind, Term},
    time::Monotonic,
};
use kauri_protocol::ErrorCode;
use kauri_replication::command::{ApplyOutput, Entry, ImageError, Response, WaiterToken};

use super::{Coordinator, Leader, LeaderContext, runtime::Batches};
use crate::participant::Participant;

const SAME_KIND: &str = "a Raft group runs one kind of coordinator";

/// One line of [`super::REGISTRY`].
#[derive(Debug)]
pub struct Registered {
    pub kind: MachineKind,
    pub topic: &'static str,
    pub empty: fn() -> Box<dyn AnyState>,
}

impl Registered {
    pub const fn of<C: Coordinator>() -> Self {
        Self { kind: C::KIND, topic: C::TOPIC, empty: || Box::<C>::default() }
    }
}

/// The [`Coordinator::Reply`] of some coordinator.
#[derive(Debug)]
pub struct AnyReply(Box<dyn Any + Send>);

impl AnyReply {
    /// Panics unless the command went to a coordinator of type `C`.
    pub fn of<C: Coordinator>(self) -> C::Reply {
        self.try_of::<C>().expect(SAME_KIND)
    }

    pub fn try_of<C: Coordinator>(self) -> Option<C::Reply> {
        self.0.downcast().ok().map(|reply| *reply)
    }
}

pub type AnyOutput = ApplyOutput<Result<AnyReply, ErrorCode>, Box<dyn Any>>;

/// The state of some [`Coordinator`].
pub trait AnyState: Any + Debug + Send {
    fn apply_any(&mut self, entry: &Entry) -> AnyOutput;
    fn feature_level(&self) -> FeatureLevel;
    fn write_image(&self, out: &mut Vec<u8>);
    fn load_image(&mut self, image: &[u8]) -> Result<(), ImageError>;
    fn as_participant(&self) -> Option<&dyn Participant>;
    /// See [`Coordinator::recover`].
    fn recover_any(&mut self);
    /// Creates the leader's state and resumes all open intents.
    fn lead(&self, context: &LeaderContext<'_>, term: Term) -> Box<dyn AnyLeader>;
}

impl dyn AnyState {
    pub fn of<C: Coordinator>(&self) -> Option<&C> {
        <dyn Any>::downcast_ref(self)
    }
}

impl<C: Coordinator> AnyState for C {
    fn apply_any(&mut self, entry: &Entry) -> AnyOutput {
        let (mut out, mut erased) = (ApplyOutput::default(), AnyOutput::default());
        self.apply(entry, &mut out);
        for Response { origin, term, token, response } in out.responses {
            let response = response.map(|reply| AnyReply(Box::new(reply))).map_err(Into::into);
            erased.responses.push(Response { origin, term, token, response });
        }
        for intent in out.intents {
            erased.intents.push(Box::new(intent));
        }
        erased
    }

    fn feature_level(&self) -> FeatureLevel {
        self.level()
    }

    fn write_image(&self, out: &mut Vec<u8>) {
        self.encode_image(out);
    }

    fn load_image(&mut self, image: &[u8]) -> Result<(), ImageError> {
        Self::restore_image(image).map(|state| *self = state)
    }

    fn as_participant(&self) -> Option<&dyn Participant> {
        self.participant()
    }

    fn recover_any(&mut self) {
        self.recover();
    }

    fn lead(&self, context: &LeaderContext<'_>, term: Term) -> Box<dyn AnyLeader> {
        let mut leader = C::Leader::new(context, term);
        for intent in self.on_leader() {
            sometimes!(CoordinatorReplaced);
            leader.handle(context.now.monotonic, intent);
        }
        Box::new(LeaderOf::<C>(leader))
    }
}

/// The [`Leader`] of some coordinator.
pub trait AnyLeader: Any + Debug + Send {
    fn handle(&mut self, now: Monotonic, intent: Box<dyn Any>);
    fn on_topics_changed(&mut self, now: Monotonic);
    fn poll(&mut self, context: &LeaderContext<'_>, state: &dyn AnyState, out: &mut Batches);
    fn next_deadline(&self) -> Option<Monotonic>;
}

impl dyn AnyLeader {
    pub(super) fn of<C: Coordinator>(&mut self) -> Option<&mut C::Leader> {
        <dyn Any>::downcast_mut::<LeaderOf<C>>(self).map(|leader| &mut leader.0)
    }
}

#[derive(Debug)]
struct LeaderOf<C: Coordinator>(C::Leader);

impl<C: Coordinator> AnyLeader for LeaderOf<C> {
    fn handle(&mut self, now: Monotonic, intent: Box<dyn Any>) {
        self.0.handle(now, *intent.downcast().expect(SAME_KIND));
    }

    fn on_topics_changed(&mut self, now: Monotonic) {
        self.0.on_topics_changed(now);
    }

    fn poll(&mut self, context: &LeaderContext<'_>, state: &dyn AnyState, out: &mut Batches) {
        for command in self.0.poll(context, state.of().expect(SAME_KIND)) {
            out.push(WaiterToken::NONE, &command);
        }
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        self.0.next_deadline()
    }
}
