//! The formats of a plan's text, which differ in the number of the first node.
//!
//! A [`Plan`](super::Plan) holds indexes, which count from 0. Invariant: a text without a line `format` has the meaning
//! that it had in version 0.1.0. That version refuses the line, so no build misreads a plan.

use super::{Fault, LineError, line::named_enum};

named_enum! {
    /// The value of the line `format`.
    #[derive(Default)]
    pub enum Format {
        /// Sites count from 0.
        #[default]
        FromZero = "1",
        /// Sites count from 1, so the number of a node is its id.
        FromOne = "2",
    }
}

impl Format {
    /// The line that begins every printed plan.
    pub(super) const LINE: &str = "format 2";

    pub(super) fn is_declared_by(line: &str) -> bool {
        line.split_whitespace().next() == Some("format")
    }

    /// The index of the site that a text of this format calls `number`.
    pub(super) fn index(self, number: usize) -> Result<usize, LineError> {
        match self {
            Self::FromZero => Ok(number),
            Self::FromOne => number.checked_sub(1).ok_or(LineError::Refused("there is no node 0: nodes count from 1")),
        }
    }

    /// Converts the numbers of a fault that was just read to indexes.
    pub(super) fn with_indexes(self, fault: &Fault) -> Result<Fault, LineError> {
        for number in fault.sites() {
            self.index(number)?;
        }
        Ok(fault.renumbered(&|number| self.index(number).ok()).expect("each site has an index"))
    }
}

/// The number that is printed for a site. It saturates, because errors also print sites that do not exist.
pub(super) fn site_number(index: usize) -> usize {
    index.saturating_add(1)
}

#[cfg(test)]
mod tests {
    use crate::plan::{Plan, Template};

    const CLUSTER: &str = "node count=3\ntopic name=my-orders\nproducer\nconsumer\n";

    fn plan(lines: &str) -> Plan {
        format!("{CLUSTER}{lines}").parse().expect(lines)
    }

    #[test]
    fn a_plan_of_the_first_release_keeps_its_meaning_and_is_printed_from_one() {
        assert_eq!(plan("at 9s crash nodes=1,2").faults[0].fault.sites(), [1, 2]);
        for (old, new) in [
            ("at 9s crash nodes=0,2", "at 9s crash nodes=1,3"),
            ("at 9s wipe node=1", "at 9s wipe node=2"),
            ("at 9s reset a=0 b=4", "at 9s reset a=1 b=5"),
            ("at 9s disaster left=1", "at 9s disaster left=2"),
            ("at 9s replace nodes=0,1\nelastic", "at 9s replace nodes=1,2\nelastic"),
            ("at 9s cut ways=leader:my-orders/1>0 for=1s", "at 9s cut ways=leader:my-orders-1>1 for=1s"),
            ("path way=0>1 delay=constant:1ms", "path way=1>2 delay=constant:1ms"),
            ("consumer client=raw fetch_bytes_max=9 beside=2", "consumer client=raw fetch_bytes_max=9 beside=3"),
        ] {
            assert_eq!(plan(old), plan(&format!("{new}\nformat 2")), "{old}");
            let printed = plan(old).to_string();
            assert!(printed.starts_with("format 2\n"), "{printed}");
            assert!(new.lines().all(|line| printed.contains(line)), "{printed}");
        }
        assert_eq!(plan("during 1s..9s 60/min crash nodes=0"), plan("format 2\nduring 1s..9s 60/min crash nodes=1"));
    }

    #[test]
    fn node_zero_and_unknown_formats_are_refused() {
        for (lines, expected) in [
            ("format 2\nat 9s crash nodes=0,1", "line 6: there is no node 0: nodes count from 1"),
            ("new-word\nformat 3", "line 6: \"3\" is unknown here; known: 1, 2"),
            ("format 1\nformat 2", "line 6: \"format\" is there twice"),
        ] {
            assert_eq!(format!("{CLUSTER}{lines}").parse::<Plan>().unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn only_a_plan_that_numbers_nodes_needs_a_format() {
        let lacks_format = |lines| Template::new(&format!("{CLUSTER}{lines}")).unwrap().lacks_format(0);
        assert!(lacks_format("at 9s crash nodes=1"));
        assert!(lacks_format("at 9s crash nodes=3"));
        assert!(!lacks_format("at 9s crash nodes=any"));
        assert!(!lacks_format("format 1\nat 9s crash nodes=1"));
    }
}
