//! ListOffsets by timestamp returns the first record at or after that time, and by maximum timestamp a record with the
//! highest one. Both must match the log at some moment between request and response.
//!
//! Producers set the timestamps, so a log is not sorted by time. The searched log includes every offset that clients
//! knew to exist before the request. It ends before the first record sent after the response. A record with an unknown
//! offset may be the result if enough records were sent to fill all earlier offsets. The returned leader epochs never
//! decrease along the log.

use kauri_core::ids::Offset;

use super::{Log, ends::Ends, record_offsets::RecordOffsets};
use crate::{
    failure::Failure,
    history::{Found, History, Search, SearchTarget, Send},
    time::Instant,
};

pub fn check(history: &History, log: &Log) -> Result<(), Failure> {
    if history.searches().is_empty() {
        return Ok(());
    }
    let (ends, partitions) = (Ends::of(history), RecordOffsets::of(history, log));
    let none = RecordOffsets::default();
    for search in history.searches() {
        let Some((at, found)) = search.response else { continue };
        let record_offsets = partitions.get(&search.partition).unwrap_or(&none);
        let end = ends.before(search.partition, search.invoked).map_or(Offset(0), |end| end.end);
        let impossible = found.and_then(|found| why_impossible(found, at, record_offsets));
        if let Some(reason) = impossible.or_else(|| better_match(search, found, end, record_offsets)) {
            let request_text = match search.sought {
                SearchTarget::Since(time) => format!("the first record since {time} ms"),
                SearchTarget::Latest => "the latest record".to_owned(),
            };
            let response_text = found.map_or_else(
                || "there is none".to_owned(),
                |found| format!("it is at offset {}, of {} ms", found.offset, found.timestamp),
            );
            let explanation = format!(
                "asked for {request_text} of {}, the answer was: {response_text}; but {reason}",
                search.partition
            );
            return Err(Failure::new("list_offsets_by_time", explanation).at(at));
        }
    }
    check_epochs(history)
}

/// Checks that each offset has one leader epoch, and that epochs never decrease along the log.
fn check_epochs(history: &History) -> Result<(), Failure> {
    let reported = |search: &Search| {
        let (at, found) = search.response?;
        let Found { offset, leader_epoch, .. } = found?;
        Some((search.partition, offset, leader_epoch?, at))
    };
    let mut reported: Vec<_> = history.searches().iter().filter_map(reported).collect();
    reported.sort_unstable();
    for pair in reported.windows(2) {
        let [(partition, offset, epoch, _), (of, later_offset, later_epoch, at)] = pair else {
            unreachable!("windows(2) yields pairs")
        };
        if partition == of && (later_epoch < epoch || offset == later_offset && later_epoch != epoch) {
            let explanation = format!(
                "offset {offset} of {partition} is of epoch {epoch}, and offset {later_offset} of epoch {later_epoch}"
            );
            return Err(Failure::new("list_offsets_by_time", explanation).at(*at));
        }
    }
    Ok(())
}

/// Explains why the returned record cannot have been in the log at time `at`. `None` if it may have been.
fn why_impossible(found: Found, at: Instant, record_offsets: &RecordOffsets<'_>) -> Option<String> {
    if let Some(send) = record_offsets.known.get(&found.offset)
        && send.timestamp() != found.timestamp
    {
        return Some(format!("{}, which is there, is of {} ms", send.value, send.timestamp()));
    }
    if let Some((offset, send)) = record_offsets.sent_after(at).filter(|(offset, _)| *offset <= found.offset) {
        return Some(format!("{}, which is at offset {offset}, was sent after that", send.value));
    }
    if record_offsets.known.contains_key(&found.offset) {
        return None;
    }
    let unknown = record_offsets.unknown.iter().filter(|send| send.invoked <= at);
    if !unknown.clone().any(|send| send.timestamp() == found.timestamp) {
        return Some("no record of that time can be there".to_owned());
    }
    let known = record_offsets.known.range(..found.offset).count() as i64;
    let end_max = known + unknown.count() as i64;
    (found.offset.0 >= end_max).then(|| format!("there can have been {end_max} records at most"))
}

/// Describes a better match than `found`, if any. `end` is a lower bound of the log's end at the time of the request.
fn better_match(
    search: &Search,
    found: Option<Found>,
    end: Offset,
    record_offsets: &RecordOffsets<'_>,
) -> Option<String> {
    let is_better = |send: &Send| match (search.sought, found) {
        (SearchTarget::Since(time), _) => send.timestamp() >= time,
        (SearchTarget::Latest, Some(found)) => send.timestamp() > found.timestamp,
        (SearchTarget::Latest, None) => true,
    };
    if let (SearchTarget::Since(time), Some(found)) = (search.sought, found)
        && found.timestamp < time
    {
        return Some("that is too early".to_owned());
    }
    // All records before the result existed during the search. In a search by time, no later record is a better match.
    let end = match (search.sought, found) {
        (SearchTarget::Since(_), Some(found)) => found.offset,
        (SearchTarget::Latest, Some(found)) => end.max(found.offset),
        (_, None) => end,
    };
    let (offset, send) = record_offsets.known.range(..end).find(|(_, send)| is_better(send))?;
    Some(format!("{} of {} ms is at offset {offset}", send.value, send.timestamp()))
}

#[cfg(test)]
mod tests {
    use super::{
        super::fixtures::{HistoryBuilder, P},
        *,
    };

    /// The records at offsets 0 and 1 have timestamp 0 ms; those at offsets 2 and 3 have 1 ms.
    fn builder() -> HistoryBuilder {
        HistoryBuilder::default()
            .acknowledged(1, 1, 0)
            .acknowledged(1, 2, 1)
            .later()
            .acknowledged(1, 3, 2)
            .acknowledged(1, 4, 3)
    }

    #[test]
    fn a_response_that_skips_an_earlier_record_is_caught() {
        builder().searched(SearchTarget::Since(1), Some((3, 1))).caught_by(
            check,
            "asked for the first record since 1 ms of partition #3, the answer was: it is at offset 3, of 1 ms; but p1-3 of \
             1 ms is at offset 2",
        );
    }

    #[test]
    fn an_empty_response_despite_an_acknowledged_match_is_caught() {
        builder().searched(SearchTarget::Since(1), None).caught_by(
            check,
            "asked for the first record since 1 ms of partition #3, the answer was: there is none; but p1-3 of 1 ms is at \
             offset 2",
        );
    }

    #[test]
    fn a_wrong_timestamp_is_caught() {
        builder().searched(SearchTarget::Since(1), Some((1, 1))).caught_by(
            check,
            "asked for the first record since 1 ms of partition #3, the answer was: it is at offset 1, of 1 ms; but p1-2, \
             which is there, is of 0 ms",
        );
    }

    #[test]
    fn a_record_that_nobody_sent_is_caught() {
        let response_text = "the answer was: it is at offset 99, of 7 ms; but no record of that time can be there";
        builder()
            .searched(SearchTarget::Since(5), Some((99, 7)))
            .caught_by(check, &format!("asked for the first record since 5 ms of partition #3, {response_text}"));
        builder()
            .searched(SearchTarget::Latest, Some((99, 7)))
            .caught_by(check, &format!("asked for the latest record of partition #3, {response_text}"));
    }

    #[test]
    fn an_impossible_offset_is_caught() {
        let request_text = "asked for the latest record of partition #3, the answer was: it is at offset";
        // Records with that timestamp were sent, but all have other offsets.
        builder()
            .searched(SearchTarget::Latest, Some((99, 1)))
            .caught_by(check, &format!("{request_text} 99, of 1 ms; but no record of that time can be there"));
        let builder = builder().unknown(2, 1).unknown(2, 2);
        builder.clone().searched(SearchTarget::Latest, Some((5, 1))).passes(check);
        builder
            .searched(SearchTarget::Latest, Some((6, 1)))
            .caught_by(check, &format!("{request_text} 6, of 1 ms; but there can have been 6 records at most"));
    }

    #[test]
    fn a_record_that_was_not_sent_yet_is_caught() {
        let request_text = "asked for the latest record of partition #3, the answer was: it is at offset";
        builder().searched(SearchTarget::Latest, Some((4, 1))).acknowledged(1, 5, 4).caught_by(
            check,
            &format!("{request_text} 4, of 1 ms; but p1-5, which is at offset 4, was sent after that"),
        );
        builder().unknown(2, 1).searched(SearchTarget::Latest, Some((5, 1))).acknowledged(1, 5, 4).caught_by(
            check,
            &format!("{request_text} 5, of 1 ms; but p1-5, which is at offset 4, was sent after that"),
        );
    }

    #[test]
    fn skipping_an_unacknowledged_record_below_a_known_end_is_caught() {
        let builder = HistoryBuilder::default().later().unknown(2, 1).later().acknowledged(1, 1, 1);
        builder
            .searched(SearchTarget::Since(1), Some((1, 2)))
            .read(1, 0, &[(2, 1), (1, 1)], 2)
            .caught_by(
                check,
                "asked for the first record since 1 ms of partition #3, the answer was: it is at offset 1, of 2 ms; but p2-1 \
                 of 1 ms is at offset 0",
            );
        // A record below a returned latest offset exists, even if it was never acknowledged.
        HistoryBuilder::default().later().unknown(2, 1).probed(1).searched(SearchTarget::Since(1), None).read(1, 0, &[(2, 1)], 1).caught_by(
            check,
            "asked for the first record since 1 ms of partition #3, the answer was: there is none; but p2-1 of 1 ms is at \
             offset 0",
        );
    }

    #[test]
    fn a_record_that_is_too_early_is_caught() {
        builder().searched(SearchTarget::Since(1), Some((1, 0))).caught_by(
            check,
            "asked for the first record since 1 ms of partition #3, the answer was: it is at offset 1, of 0 ms; but that is \
             too early",
        );
    }

    #[test]
    fn a_wrong_maximum_timestamp_is_caught() {
        builder().searched(SearchTarget::Latest, Some((0, 0))).caught_by(
            check,
            "asked for the latest record of partition #3, the answer was: it is at offset 0, of 0 ms; but p1-3 of 1 ms is at \
             offset 2",
        );
    }

    #[test]
    fn epochs_that_fall_along_the_log_or_change_are_caught() {
        let found = |offset, timestamp, epoch| {
            (
                SearchTarget::Since(timestamp),
                Some(Found { offset: Offset(offset), timestamp, leader_epoch: Some(epoch) }),
            )
        };
        let searched = |responses: &[(SearchTarget, Option<Found>)]| {
            responses.iter().fold(builder(), |builder, (sought, found)| builder.searched_for(*sought, *found))
        };
        searched(&[found(2, 1, 5), found(0, 0, 4), found(2, 1, 5)]).passes(check);
        searched(&[found(2, 1, 5), found(0, 0, 6)])
            .caught_by(check, "offset 0 of partition #3 is of epoch 6, and offset 2 of epoch 5");
        searched(&[found(2, 1, 5), found(2, 1, 6)])
            .caught_by(check, "offset 2 of partition #3 is of epoch 5, and offset 2 of epoch 6");
    }

    #[test]
    fn correct_responses_pass() {
        let builder =
            builder().searched(SearchTarget::Since(0), Some((0, 0))).searched(SearchTarget::Since(1), Some((2, 1)));
        let builder = builder.searched(SearchTarget::Since(2), None).searched(SearchTarget::Latest, Some((2, 1)));
        builder.searched(SearchTarget::Latest, Some((3, 1))).passes(check);
    }

    #[test]
    fn a_search_may_miss_a_concurrently_acknowledged_record() {
        let mut builder = HistoryBuilder::default();
        let invoked = builder.now();
        let search = builder.history.search(P, SearchTarget::Since(0), invoked);
        let mut builder = builder.acknowledged(1, 1, 0);
        let at = builder.now();
        builder.history.found(search, None, at);
        builder.unknown(1, 2).searched(SearchTarget::Since(1), None).passes(check);
    }
}
