//! Compares a table without a key, as a multiset of the hashes of its rows.
//!
//! The copy must have each row as often as the source had it at some time during the comparison.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    time::Duration,
};

use tokio::time::Instant;

use super::{
    DIFFERENCES_MAX, PAUSE,
    cells::{Cells, Side, hash},
    pair::{Pair, cells, unreadable},
};
use crate::{Error, Result, Value, connector::database::capture::Log};

/// A worker has no memory for more.
const BACKGROUND_ROWS_MAX: usize = 200_000;

/// By the hash of a row: the least and the most of its counts in the source.
type Bounds = BTreeMap<u64, RangeInclusive<u32>>;

/// One reading of one side, by the hashes of rows.
#[derive(Default)]
struct Counts {
    counts: BTreeMap<u64, u32>,
    /// Some of the suspects, to name them.
    rows: BTreeMap<u64, Cells>,
}

impl Counts {
    fn of(&self, row: u64) -> u32 {
        self.counts.get(&row).copied().unwrap_or(0)
    }
}

impl<L: Log> Pair<'_, '_, L> {
    pub(super) async fn compare_whole(&mut self) -> Result<()> {
        let wait = self.verification.wait;
        let first = self.count(Side::Source, None).await?.counts;
        self.report.rows = first.values().copied().map(u64::from).sum();
        let mut bounds = Bounds::from_iter(first.into_iter().map(|(row, count)| (row, count..=count)));
        let mut is_first = true;
        let began = Instant::now();
        loop {
            let is_quiet = self.catch_up().await?;
            let is_last = !is_first && (is_quiet || began.elapsed() >= wait);
            // After the first round, `bounds` has only the rows that have differed.
            let suspects = (!is_first).then_some(&bounds);
            let theirs = self.count(Side::Copy, suspects).await?;
            let ours = self.count(Side::Source, suspects).await?;
            let mut left = Bounds::new();
            for &row in BTreeSet::from_iter(bounds.keys().chain(ours.counts.keys()).chain(theirs.counts.keys())) {
                let earlier = bounds.get(&row).cloned().unwrap_or(0..=0);
                let least = ours.of(row).min(*earlier.start());
                let most = ours.of(row).max(*earlier.end());
                if theirs.of(row) < least || theirs.of(row) > most && !self.report.may_have_more {
                    left.insert(row, least..=most);
                }
            }
            if left.is_empty() || is_last {
                for (row, bounds) in left.iter().take(DIFFERENCES_MAX) {
                    let name = match ours.rows.get(row).or(theirs.rows.get(row)) {
                        Some(cells) => format!("the row {}", self.describe(0..cells.len(), cells)),
                        None => "a row".to_owned(),
                    };
                    let most = bounds.end();
                    let count = theirs.of(*row);
                    self.report
                        .differences
                        .push(format!("{name} is {most} times in the source, and {count} times in the copy"));
                }
                self.rest(Duration::ZERO).await;
                return Ok(());
            }
            bounds = left;
            is_first = false;
            self.rest(PAUSE.max((began.elapsed() / 2).min(wait.saturating_sub(began.elapsed())))).await;
        }
    }

    /// Counts all rows of a side, or only the suspects.
    async fn count(&mut self, side: Side, suspects: Option<&Bounds>) -> Result<Counts> {
        let is_background = self.verification.background.is_some();
        let limit = if is_background { BACKGROUND_ROWS_MAX + 1 } else { usize::MAX };
        let mut found = Counts::default();
        let mut total = 0;
        let mut failure = None;
        let Self { table, columns, source, copy, .. } = self;
        let mut each = |row: Vec<Value>| {
            total += 1;
            let exposed = if side == Side::Source { table.expose(row) } else { Ok(row) };
            let Ok(row) = exposed.map_err(|why| failure = Some(why)) else { return };
            let row = cells(columns, side, &row);
            let hash = hash(Some(&row));
            if suspects.is_none_or(|suspects| suspects.contains_key(&hash)) {
                *found.counts.entry(hash).or_default() += 1;
                // A worker names no row.
                if suspects.is_some() && !is_background && found.rows.len() < DIFFERENCES_MAX {
                    found.rows.insert(hash, row);
                }
            }
        };
        match side {
            Side::Source => source.read_all(limit, &mut each).await?,
            Side::Copy => copy.read_all(limit, &mut each).await?,
        }
        if total == limit {
            self.rest(Duration::ZERO).await;
            return Err(Error::fatal("it is large and has no key, so only `kauri-connect verify` compares it"));
        }
        failure.map_or(Ok(found), |why| Err(unreadable(why)))
    }
}
