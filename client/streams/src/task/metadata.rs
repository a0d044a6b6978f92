//! What a task commits with its offsets: words of the form `name=number`.
//!
//! | Name | Number |
//! |---|---|
//! | `streams` | 1; a tool that sets offsets leaves no such word |
//! | `<store>/changelog` | the least end of the store's changelog |
//! | any other | a durable variable, such as a stream time |

use std::{collections::BTreeMap, fmt};

use crate::record::TIME_MAX;

const MARKER: &str = "streams";

#[derive(Default)]
pub(crate) struct Metadata(BTreeMap<String, i64>);

impl Metadata {
    pub(super) fn new() -> Self {
        Self([(MARKER.to_owned(), 1)].into())
    }

    /// Joins the metadata of several inputs. Other text is ignored.
    pub(crate) fn parse<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        let mut metadata = Self::default();
        for (name, number) in texts.into_iter().flat_map(str::split_whitespace).filter_map(|it| it.split_once('=')) {
            if let Ok(number @ 0..=TIME_MAX) = number.parse() {
                metadata.raise(name, number);
            }
        }
        metadata
    }

    pub(crate) fn is_from_task(&self) -> bool {
        self.0.contains_key(MARKER)
    }

    /// `None` if the task did not have this store.
    pub(crate) fn changelog_end(&self, store: &str) -> Option<i64> {
        self.get(&format!("{store}/changelog"))
    }

    pub(super) fn set_changelog_end(&mut self, store: &str, end: i64) {
        self.raise(&format!("{store}/changelog"), end);
    }

    pub(super) fn get(&self, name: &str) -> Option<i64> {
        self.0.get(name).copied()
    }

    pub(super) fn raise(&mut self, name: &str, number: i64) {
        let known = self.0.entry(name.to_owned()).or_insert(number);
        *known = number.max(*known);
    }
}

impl fmt::Display for Metadata {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(name, number)| write!(f, "{name}={number} "))
    }
}
