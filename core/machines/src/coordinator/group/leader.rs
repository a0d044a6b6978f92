//! The leader's side of the group coordinator: timers, target assignments, and the expiry of offsets.

use kauri_base::{
    ids::{MachineKind, Term},
    time::{Monotonic, earliest},
};

use super::{
    commands::{Action, GroupCommand},
    managed::targets::Targets,
    reply::{GroupReply, Refusal},
    share::{Order, orders::Orders},
    state::{GroupsState, WatchGroup},
    timers::Timers,
};
use crate::{
    coordinator::{Coordinator, Leader, LeaderContext},
    participant::Participant,
};

impl Coordinator for GroupsState {
    const KIND: MachineKind = MachineKind(2);
    const TOPIC: &'static str = super::GROUPS_TOPIC;

    type Command = GroupCommand;
    type Reply = GroupReply;
    type Refusal = Refusal;
    type Leader = GroupsLeader;

    fn participant(&self) -> Option<&dyn Participant> {
        Some(self.pending.participant())
    }
}

#[derive(Debug)]
pub struct GroupsLeader {
    pub timers: Timers,
    targets: Targets,
    orders: Orders,
    /// Targets and orders wait until then.
    paused_until: Monotonic,
    expire_offsets_at: Monotonic,
}

impl GroupsLeader {
    /// What the partitions of share groups have to be asked since the last call.
    pub fn take_orders(&mut self) -> Vec<Order> {
        self.orders.take()
    }

    /// Whether a poll since the last call has waited for a later [`LeaderContext::image_as_of`].
    pub fn take_needs_current_image(&mut self) -> bool {
        self.orders.take_needs_current_image()
    }
}

impl Leader<GroupsState> for GroupsLeader {
    fn new(context: &LeaderContext<'_>, term: Term) -> Self {
        Self {
            timers: Timers::new(term, context.config.group_initial_delay),
            targets: Targets::default(),
            orders: Orders::default(),
            paused_until: Monotonic(0),
            expire_offsets_at: context.first_expiry_check(),
        }
    }

    fn handle(&mut self, now: Monotonic, WatchGroup(group): WatchGroup) {
        self.timers.changed(now, &group);
        self.targets.changed(now, &group);
        self.orders.changed(now, &group);
    }

    fn on_topics_changed(&mut self, now: Monotonic) {
        self.targets.topics_changed(now);
        self.orders.topics_changed(now);
    }

    fn poll(&mut self, context: &LeaderContext<'_>, state: &GroupsState) -> Vec<GroupCommand> {
        let LeaderContext { now, agreed_wall, config, image, pace, .. } = *context;
        let mut due = Vec::new();
        if pace.resumes_at() <= now.monotonic {
            pace.spend(now.monotonic, self.orders.poll(context, state, &mut due));
            pace.spend(now.monotonic, self.targets.poll(context, state, &mut due));
        }
        self.paused_until = pace.resumes_at();
        self.timers.poll(now.monotonic, state, &mut due);
        // Keep the remaining space of a full disk for urgent commands.
        due.retain(|command| !(context.has_full_disk && matches!(command.action, Action::RecordSilence(_))));
        if self.expire_offsets_at <= now.monotonic {
            self.expire_offsets_at = now.monotonic + config.offsets_retention_check.min(config.offsets_retention);
            let retention = i64::try_from(config.offsets_retention.as_millis()).unwrap_or(i64::MAX);
            due.extend(state.expiry_commands(|log| image.is_deleted(log), agreed_wall, retention));
        }
        due
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        let paced = earliest(self.targets.next_deadline(), self.orders.next_deadline());
        let timed = earliest(self.timers.next_deadline(), Some(self.expire_offsets_at));
        earliest(paced.map(|due| due.max(self.paused_until)), timed)
    }
}
