//! Decides where a sink with its own positions goes on after its topic was restored or created again.
//!
//! Invariant: a sink goes on by itself only if the other system has a prefix of the present topic.

use crate::Partition;

/// A position that a sink has stored for a partition of an earlier topic with the same name.
#[derive(Clone, Copy, Debug)]
pub struct EarlierPosition<'a> {
    /// The id of that topic.
    pub topic_id: &'a str,
    /// Set if an operator has declared the rows to be right: the id that the topic had at that time.
    pub accepted_for: Option<&'a str>,
    /// The offset after the last stored record, or 0 if there is none.
    pub next_offset: i64,
}

/// How the other system relates to the present topic. [`Partition::continuation`] returns it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Continuation {
    /// It has exactly the records below this offset, so the sink goes on there.
    Until(i64),
    /// It is at this offset, beyond the restored one. The records in between may be lost, or may come again.
    Ahead(i64),
    /// It was used with another restored cluster, so it may differ even below the restored offset. The sink resumes at
    /// this offset once an operator confirms.
    Forked(i64),
}

impl Partition {
    /// Judges all positions that the other system has for this partition under other ids of its topic.
    pub fn continuation<'a>(&self, positions: impl IntoIterator<Item = EarlierPosition<'a>>) -> Continuation {
        // The highest position of each kind.
        let mut undecided = None;
        let mut accepted = None;
        let mut foreign = None;
        let mut is_accepted_elsewhere = false;
        for position in positions.into_iter().filter(|it| it.next_offset > 0) {
            let highest = match position.accepted_for {
                Some(id) => {
                    is_accepted_elsewhere |= self.is_foreign(id);
                    &mut accepted
                }
                None if self.is_foreign(position.topic_id) => &mut foreign,
                None => &mut undecided,
            };
            *highest = Some(position.next_offset).max(*highest);
        }
        // A topic that was created again has no record in common with the earlier one.
        let restored = self.restored_at.unwrap_or(0);
        let shared = undecided.or(accepted).unwrap_or(0).min(restored);
        if is_accepted_elsewhere || foreign > Some(shared) {
            let highest = undecided.max(accepted).max(foreign).unwrap_or(0);
            return Continuation::Forked(highest.min(restored));
        }
        match undecided {
            Some(end) if end > restored => Continuation::Ahead(end),
            _ => Continuation::Until(shared),
        }
    }

    /// Whether this is the id of a topic that the restored backup knows nothing of.
    fn is_foreign(&self, id: &str) -> bool {
        let mut known = self.earlier_topic_ids.iter().chain(&self.topic_id);
        self.restored_at.is_some() && known.all(|known| known != id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sink_goes_on_by_itself_only_where_the_database_has_a_prefix_of_the_topic() {
        let partition = Partition {
            topic: "orders".into(),
            topic_id: Some("own".into()),
            generation: 2,
            restored_at: Some(10),
            earlier_topic_ids: vec!["first".into(), "second".into()],
            index: 0,
        };
        // `first/second` is a position in the first topic that was accepted for the second.
        let position = |&(ids, next_offset): &(&'static str, i64)| {
            let mut ids = ids.split('/');
            EarlierPosition { topic_id: ids.next().unwrap(), accepted_for: ids.next(), next_offset }
        };
        for (positions, expected) in [
            (&[][..], Continuation::Until(0)),
            (&[("first", 3), ("second", 8)], Continuation::Until(8)),
            (&[("first/second", 15), ("second", 8)], Continuation::Until(8)),
            (&[("first/second", 15), ("second", 0)], Continuation::Until(10)),
            (&[("second", 15)], Continuation::Ahead(15)),
            (&[("second/own", 15), ("other/own", 4)], Continuation::Until(10)),
            // The same backup was restored before, and got no records.
            (&[("second", 10), ("other", 10)], Continuation::Until(10)),
            (&[("second", 10), ("other", 12)], Continuation::Forked(10)),
            // An older backup was restored before.
            (&[("second/other", 15)], Continuation::Forked(10)),
            (&[("second", 5), ("other", 8)], Continuation::Forked(8)),
            (&[("second/own", 5), ("other/own", 8)], Continuation::Until(8)),
        ] {
            assert_eq!(partition.continuation(positions.iter().map(position)), expected, "{positions:?}");
        }
    }
}
