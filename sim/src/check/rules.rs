//! The rule behind the name of each check, in one sentence, for the report of a failure.

/// The checks with a file of their own. Its first sentence is the rule.
macro_rules! files {
    ($($path:literal)*) => {
        &[$(($path, include_str!(concat!($path, ".rs")))),*]
    };
}

const FILES: &[(&str, &str)] = files! {
    "access_enforced" "acknowledged_lost" "commits_kept" "compacted_files" "duplicate" "equal_segment_bytes"
    "failed_yet_written" "floor" "high_watermark_monotonic" "inconsistent_offsets" "leaders_are_known"
    "list_offsets_by_time" "list_offsets_linearizable" "may_stop" "never_refused" "never_sent" "nothing_left_over"
    "offsets_dense" "one_owner" "order" "placement_converges" "progress_after_heal" "real_time_order"
    "recovered_keeps_best_copy" "refilled" "removed_replica_stops" "segments_verify" "verifier_is_right"
    "inside/acknowledged_is_intact" "inside/applied_is_durable" "inside/bounded_memory" "inside/committed_is_durable"
    "inside/election_safety" "inside/equal_state_hash" "inside/image_restores_state" "inside/log_matching"
    "inside/markers_are_written" "inside/missing_only_if_lost" "inside/no_false_alarm" "inside/positions_monotonic"
    "inside/promoted_has_caught_up" "inside/rests_when_idle" "inside/serving_has_applied"
    "inside/balancer_rules" "inside/tier_keeps_records" "calm" "references_hold"
};

const OTHERS: &[(&str, &str)] = &[
    ("announces_only_led", "A node announces only the groups that it leads."),
    ("balance_evens", "Moves that balance replica counts never make a topic less even."),
    ("changes_are_complete", "The reported changes between two metadata images are the real ones."),
    ("deleted_only_if_retired", "No node deletes a replica that votes, or that the metadata names."),
    ("determinism", "Two runs of one plan are equal, event by event."),
    ("dials_name_their_node", "A node names the peer that it dials, whose certificate TLS would require."),
    ("disk_failure_ends_process", "A process exits after a failed write or sync, unless the disk is only full."),
    ("forgeries_refused", "A forged message of a peer has no effect."),
    ("given_up_only_if_lost", "A node abandons its data directory only if a fault may have damaged it."),
    ("intents_last", "Maintenance does not cancel a cordon or a removal, and a cordon does not cancel a removal."),
    ("keeps_voters", "During a change, a group has at least the lower of its old and new numbers of voters."),
    ("level_known_by_all", "Every member supports the cluster's feature level."),
    ("level_saved_first", "The identity file names a feature level before the WAL is written at that level."),
    ("moves_to_active_nodes", "Only an active node gets an additional replica."),
    ("never_ends_by_itself", "A process exits only because of a fault."),
    ("one_history", "Replicas diverge only after a restore of disks, and are then replaced."),
    ("one_voter_per_host", "No placement or move gives a host two voters of a group."),
    ("outage_is_explained", "CheckStop names exactly the groups that would lose their majority."),
    ("panic", "Nothing panics."),
    ("placement_is_even", "A new topic is spread evenly over nodes, hosts and racks."),
    ("placement_rests", "Replicas stop moving after the faults."),
    ("planned_within_disk", "The balancer moves no more data to a node than its free space."),
    ("ready_after_heal", "All members become ready after the faults."),
    ("ready_keeps_majority", "While all members are ready, each group has all its voters running."),
    ("recover", "`kauri recover` brings back every group that has a surviving copy."),
    ("safe_stop_keeps_majority", "Stopping the nodes that CheckStop allows leaves each group a majority."),
    ("silent_stop", "If damage stops a partition, a node reports it."),
    ("stopped_within_budget", "No node or partition stays stopped while each record has an intact copy."),
    ("stops_when_asked", "A process exits when it is asked to."),
    ("traffic_moves_once", "A partition moves for traffic at most once in six hours."),
    ("truncates_only_excess", "A node truncates a segment only if it is too long."),
    ("unexpected_exit", "A process exits only because of a fault."),
    ("voters_are_spread", "A metadata vote moves whenever that improves the spread over hosts or racks."),
    ("voters_are_the_fittest", "The fittest nodes vote for the metadata."),
];

/// `None` for a check that a user has added.
pub fn rule(check: &str) -> Option<String> {
    let Some((_, source)) = FILES.iter().find(|(path, _)| path.rsplit('/').next() == Some(check)) else {
        return OTHERS.iter().find(|(name, _)| *name == check).map(|(_, rule)| (*rule).to_owned());
    };
    let head = Vec::from_iter(source.lines().map_while(|line| line.strip_prefix("//! "))).join(" ");
    Some(head.split_inclusive(". ").next()?.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use std::{fs, path::PathBuf};

    use super::*;

    #[test]
    fn every_check_has_a_rule() {
        let mut paths = vec![PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src")];
        while let Some(path) = paths.pop() {
            paths.extend(fs::read_dir(&path).into_iter().flatten().map(|entry| entry.unwrap().path()));
            for call in fs::read_to_string(&path).unwrap_or_default().split(concat!("Failure::", "new(")).skip(1) {
                let name = call.trim_start().strip_prefix('"').and_then(|rest| rest.split('"').next());
                assert!(name.is_none_or(|name| rule(name).is_some_and(|it| it.ends_with('.'))), "{name:?} in {path:?}");
            }
        }
        assert_eq!(rule("duplicate").unwrap(), "No record is in the log twice, however often its producer retries.");
    }
}
