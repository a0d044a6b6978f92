//! An idle node does not busy-loop.
//!
//! A spinning node still serves correctly, but wastes a whole CPU.

use crate::{
    failure::Failure,
    time::{Instant, Span},
    world::node::node_id,
};

/// The limit of turns without inputs or effects per [`PERIOD`]. Periodic tasks need only a few dozen.
const IDLE_TURNS_MAX: u32 = 2_000;
const PERIOD: Span = Span::seconds(1);

#[derive(Debug)]
pub struct RestsWhenIdle {
    nodes: Vec<Period>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Period {
    since: Instant,
    idle_turns: u32,
}

impl RestsWhenIdle {
    pub fn new(nodes: usize) -> Self {
        Self { nodes: vec![Period::default(); nodes] }
    }

    /// Counts a turn. `is_idle_turn`: it had no inputs and no effects.
    pub fn turn(&mut self, node: usize, now: Instant, is_idle_turn: bool) -> Result<(), Failure> {
        let period = &mut self.nodes[node];
        if now.since(period.since) >= PERIOD {
            *period = Period { since: now, idle_turns: 0 };
        }
        period.idle_turns += u32::from(is_idle_turn);
        if period.idle_turns <= IDLE_TURNS_MAX {
            return Ok(());
        }
        let explanation = format!("node {} had {IDLE_TURNS_MAX} turns for nothing within a second", node_id(node));
        Err(Failure::new("rests_when_idle", explanation))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turns(count: u64, every: Span, is_idle_turn: bool) -> Result<(), Failure> {
        let mut check = RestsWhenIdle::new(1);
        (0..count).try_for_each(|turn| check.turn(0, Instant::default() + every * turn, is_idle_turn))
    }

    #[test]
    fn periodic_wakeups_pass_and_spinning_is_caught() {
        assert!(turns(10_000, Span::milliseconds(1), true).is_ok());
        assert!(turns(10_000, Span::microseconds(10), false).is_ok(), "busy turns do not count");
        assert_eq!(turns(10_000, Span::microseconds(10), true).unwrap_err().checker, "rests_when_idle");
    }
}
