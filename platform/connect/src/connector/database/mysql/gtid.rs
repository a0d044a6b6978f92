//! Sets of global transaction ids, in MySQL's text: `uuid:1-5:7:tag:1-3,uuid:2`.

use std::{collections::BTreeMap, fmt};

use mysql_async::Sid;
use serde::{Deserialize, Serialize};

/// For each source, which is a server's UUID with an optional tag, ranges that ascend and do not touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct GtidSet(BTreeMap<String, Vec<(u64, u64)>>);

impl GtidSet {
    /// Adds the numbers from `first` to `last`, both included.
    pub(super) fn add(&mut self, source: &str, mut first: u64, mut last: u64) {
        let ranges = self.0.entry(source.to_owned()).or_default();
        let from = ranges.partition_point(|&(_, end)| end.saturating_add(1) < first);
        let to = ranges.partition_point(|&(start, _)| start <= last.saturating_add(1));
        for (start, end) in ranges.drain(from..to) {
            first = first.min(start);
            last = last.max(end);
        }
        ranges.insert(from, (first, last));
    }

    pub(super) fn remove(&mut self, source: &str, number: u64) {
        for (first, last) in self.0.remove(source).unwrap_or_default() {
            let parts = [(first, last.min(number - 1)), (first.max(number + 1), last)];
            parts
                .into_iter()
                .filter(|(first, last)| first <= last)
                .for_each(|(first, last)| self.add(source, first, last));
        }
    }

    pub(super) fn has(&self, source: &str, first: u64, last: u64) -> bool {
        self.0.get(source).is_some_and(|ranges| ranges.iter().any(|range| range.0 <= first && last <= range.1))
    }

    pub(super) fn includes(&self, other: &Self) -> bool {
        other.0.iter().all(|(source, ranges)| ranges.iter().all(|&(first, last)| self.has(source, first, last)))
    }

    /// The set as a request for the log names it.
    pub(super) fn sids(&self) -> std::io::Result<Vec<Sid<'static>>> {
        self.to_string().split_terminator(',').map(str::parse).collect()
    }
}

impl TryFrom<String> for GtidSet {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let mut set = Self::default();
        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let malformed = || format!("`{entry}` is no set of GTIDs");
            let (uuid, parts) = entry.split_once(':').ok_or_else(malformed)?;
            let mut source = uuid.to_owned();
            for part in parts.split(':') {
                let (first, last) = part.split_once('-').unwrap_or((part, part));
                match (first.parse(), last.parse()) {
                    (Ok(first), Ok(last)) if first <= last => set.add(&source, first, last),
                    _ if part.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') => {
                        source = format!("{uuid}:{part}");
                    }
                    _ => return Err(malformed()),
                }
            }
        }
        Ok(set)
    }
}

impl fmt::Display for GtidSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (source, ranges)) in self.0.iter().enumerate() {
            write!(f, "{}{source}", if index == 0 { "" } else { "," })?;
            ranges.iter().try_for_each(|(first, last)| write!(f, ":{first}-{last}"))?;
        }
        Ok(())
    }
}

impl From<GtidSet> for String {
    fn from(set: GtidSet) -> Self {
        set.to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn tags_are_sources_of_their_own() {
        let set = GtidSet::try_from("a:1-5:7:night:2-3,\nb:4".to_owned()).unwrap();
        assert_eq!(set.to_string(), "a:1-5:7-7,a:night:2-3,b:4-4");
        assert_eq!(GtidSet::try_from(set.to_string()), Ok(set));
        assert!(GtidSet::try_from("a:5-1".to_owned()).is_err());
    }

    proptest! {
            #[test]
            fn holds_what_was_added_in_the_fewest_ranges(added in vec((1..40_u64, 0..4_u64), 1..20)) {
    let mut set = GtidSet::default();
    let mut numbers = BTreeSet::new();
                for (first, more) in added {
                    set.add("a", first, first + more);
                    numbers.extend(first..=first + more);
                }
                let ranges = &set.0["a"];
                prop_assert!(ranges.iter().flat_map(|&(first, last)| first..=last).eq(numbers));
                prop_assert!(ranges.windows(2).all(|pair| pair[0].1 + 1 < pair[1].0));
            }
        }
}
