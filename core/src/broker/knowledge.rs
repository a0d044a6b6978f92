//! What this node may tell clients of topics.
//!
//! A client that hears that its topic does not exist may give up what it has to write, so a node that starts says nothing
//! before it is registered: its image then holds everything that was decided before. If the metadata group cannot be
//! reached, a node that knew of topics when it ended goes by that after a while, because the partitions that it leads need
//! nobody else. Whether a topic does not exist is asked of others in any case: see [`super::confirmations`].

use slog::warn;

use super::Broker;
use crate::{
    io::Notice,
    time::{Monotonic, Now},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Knowledge {
    /// Perhaps less than others know. What the disk held has to do from `until` on; `None`: it held nothing.
    Asks { until: Option<Monotonic> },
    /// What the disk held.
    AsItWas,
    /// Everything that was decided before this node was registered, and what came since.
    Registered,
}

impl Broker {
    /// This node is registered, and its image shows it.
    pub(super) fn knows_topics(&mut self) {
        self.knowledge = Knowledge::Registered;
        self.notices.push(Notice::Serving);
    }

    pub(super) fn is_registered(&self) -> bool {
        self.knowledge == Knowledge::Registered
    }

    pub(super) fn settle_knowledge(&mut self, now: Now) {
        let Knowledge::Asks { until: Some(until) } = self.knowledge else { return };
        if now.monotonic < until {
            return;
        }
        // Its replica of the metadata group may be new, and nothing have come yet.
        self.knowledge = if self.image.cluster().is_none() {
            Knowledge::Asks { until: None }
        } else {
            warn!(
                self.logger,
                "the metadata group cannot be asked: clients are told what this node knew when it ended"
            );
            Knowledge::AsItWas
        };
    }

    pub(super) fn knowledge_deadline(&self) -> Option<Monotonic> {
        match self.knowledge {
            Knowledge::Asks { until } => until,
            Knowledge::AsItWas | Knowledge::Registered => None,
        }
    }

    /// Whether clients are told of topics at all.
    pub(super) fn may_tell_of_topics(&self) -> bool {
        if planted!(TopicsDeniedTooEarly) {
            return true;
        }
        !matches!(self.knowledge, Knowledge::Asks { .. })
    }
}
