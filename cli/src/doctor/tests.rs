use kauri_protocol::messages::describe_replicas::DescribeReplicasResponse;

use super::*;

const UP: NodeView = NodeView::Up { disk_is_full: false };
const FULL: NodeView = NodeView::Up { disk_is_full: true };

/// One partition with voters on the nodes 1, 2 and 3. `change` edits the report of each node.
fn seen(
    nodes: [NodeView; 3],
    leader: Option<i32>,
    in_sync: &[i32],
    change: impl Fn(i32, &mut ReplicaReport),
) -> ClusterView {
    let mut seen = ClusterView { nodes: (1..).zip(nodes).collect(), ..ClusterView::default() };
    let voter = |node_id| {
        let is_in_sync = leader.is_some() && in_sync.contains(&node_id);
        VoterReport { node_id, is_up: is_in_sync || seen.responds(node_id), is_in_sync, is_lost: false }
    };
    let report = |node| {
        let voters = (1..=3).map(voter).collect();
        let mut report = ReplicaReport { is_leader: leader == Some(node), voters, ..Default::default() };
        change(node, &mut report);
        (node, report)
    };
    let reports = (1..=3).filter(|node| seen.responds(*node)).map(report).collect();
    let partition = PartitionView { leader, nodes: vec![1, 2, 3], reports, has_advanced: false };
    seen.partitions.insert(("orders".to_owned(), 0), partition);
    seen
}

fn only_cause(seen: &ClusterView) -> Option<Cause> {
    let mut findings = seen.findings();
    assert!(findings.len() <= 1);
    findings.pop().map(|finding| finding.cause)
}

fn cause(nodes: [NodeView; 3], leader: Option<i32>, in_sync: &[i32]) -> Option<Cause> {
    only_cause(&seen(nodes, leader, in_sync, |_, _| {}))
}

#[test]
fn diverged_histories_suggest_recover_or_list_the_abandoned_offsets() {
    let stopped =
        only_cause(&seen([UP, UP, NodeView::Down], None, &[], |node, it| it.has_conflict = node == 2)).unwrap();
    assert_eq!(stopped, Cause::HistoriesDiffer { down: vec![3] });
    assert!(stopped.stops() && stopped.advice().contains("kauri recover"));

    let mut refilled = seen([UP, UP, UP], Some(1), &[1, 2, 3], |_, _| {});
    let report = GivenUpReport {
        topic: Some("orders".into()),
        has_records: true,
        first_offset: 100,
        end_offset: 150,
        ..Default::default()
    };
    refilled.given_up.insert(3, vec![report]);
    let cause = only_cause(&refilled).unwrap();
    assert!(cause.withholds_records());
    assert!(!cause.stops() && cause.why().contains("offsets 100 to 149 of orders-0"), "{}", cause.why());
}

#[test]
fn failing_uploads_are_reported_after_ten_minutes_and_a_lost_object_at_once() {
    let cause = |lasting_ms| {
        let mut seen = seen([UP, UP, UP], Some(1), &[1, 2, 3], |_, _| {});
        let report = TierProblemReport { message: "why".into(), lasting_ms, ..Default::default() };
        seen.tier_problems.extend([1, 3].map(|node| (node, vec![report.clone()])));
        only_cause(&seen)
    };
    let reported = Some(Cause::RemoteStorage { problem: "why".to_owned(), nodes: vec![1, 3] });
    assert_eq!([599_999, 600_000, -1].map(cause), [None, reported.clone(), reported]);
}

const LOST: VoterReport = VoterReport { node_id: -1, is_up: false, is_in_sync: false, is_lost: true };

#[test]
fn recover_is_suggested_only_if_no_node_can_help() {
    let lost = |nodes, from: usize| only_cause(&seen(nodes, None, &[], |_, it| it.voters[from..].fill(LOST)));
    assert_eq!(lost([UP, UP, UP], 1), Some(Cause::MajorityLost));
    assert!(Cause::MajorityLost.advice().contains("kauri recover"));
    for from in [1, 2] {
        assert_eq!(lost([UP, NodeView::Down, UP], from), Some(Cause::NoMajority { down: vec![2], of: 3 }));
    }
    assert_eq!(
        only_cause(&seen([UP, UP, UP], None, &[], |_, it| it.voters.clear())),
        Some(Cause::AllCopiesLost { tiering: Tiering::Unused })
    );
    assert_eq!(only_cause(&seen([UP, UP, UP], None, &[], |_, it| it.has_lost_entry = true)), Some(Cause::EntryLost));
}

#[test]
fn a_leader_needs_a_majority_of_its_real_voters() {
    let led = |nodes, change: fn(i32, &mut ReplicaReport)| only_cause(&seen(nodes, Some(1), &[1, 3], change));
    let stopped = Some(Cause::NoMajority { down: vec![2], of: 3 });
    assert_eq!(led([UP, NodeView::Down, UP], |_, it| it.voters[2] = LOST), stopped, "node 3 is a learner");
    assert_eq!(led([UP, NodeView::Down, UP], |_, it| it.outgoing_voters = it.voters[..2].to_vec()), stopped);
    assert_eq!(led([UP, UP, UP], |node, it| it.is_held = node > 1), Some(Cause::Held { nodes: vec![2, 3] }));
    assert_eq!(led([UP, UP, UP], |_, it| it.voters.retain(|it| it.node_id != 2)), None, "a move fills node 2");
}

#[test]
fn a_leader_that_finishes_no_write_is_stalled() {
    let at =
        |index| seen([UP, UP, UP], Some(1), &[1, 2, 3], |_, it| (it.applied_index, it.has_unapplied) = (index, true));
    assert_eq!(only_cause(&at(7).after(&at(7))), Some(Cause::Stalled { nodes: vec![1, 2, 3] }));
    assert_eq!(only_cause(&at(8).after(&at(7))), None);
    assert_eq!(cause([UP, NodeView::Down, UP], Some(1), &[1]), Some(Cause::Stalled { nodes: vec![1, 3] }));
}

#[test]
fn an_upgrade_left_unfinalized_for_a_week_is_reported() {
    let findings = |days: u64| {
        let mut balance = Balance::default();
        balance.controller = 1;
        balance.mode = "auto".to_owned();
        balance.feature_level = 1;
        balance.upgraded_for = Some(Duration::from_secs(days * 24 * 60 * 60));
        ClusterView::default().findings_of(&balance).iter().map(Finding::text).collect::<String>()
    };
    assert_eq!(findings(6), "");
    assert!(findings(7).contains("kauri upgrade finalize"));
}

#[test]
fn a_healthy_partition_has_no_finding() {
    assert_eq!(cause([UP, UP, UP], Some(1), &[1, 2, 3]), None);
}

#[test]
fn two_of_three_nodes_that_are_down_are_named() {
    let found = cause([UP, NodeView::Down, NodeView::Down], None, &[1]);
    assert_eq!(found, Some(Cause::NoMajority { down: vec![2, 3], of: 3 }));
    let finding = Finding { cause: found.unwrap(), partitions: vec![("orders".to_owned(), 0)] };
    let text =
        "no-majority: orders-0\n  why: of the 3 nodes that hold them, 2 do not answer: 2, 3\n  do:  start them again";
    assert!(finding.text().starts_with(text), "{}", finding.text());
    assert!(finding.cause.stops());
}

/// Without a majority, the last node cannot remove the others from the metadata.
#[test]
fn listed_but_unreachable_nodes_count_as_down() {
    let gone = || NodeView::OutOfReach { address: "n:9092".to_owned(), error: "refused".to_owned() };
    assert_eq!(cause([gone(), UP, gone()], None, &[1, 2, 3]), Some(Cause::NoMajority { down: vec![1, 3], of: 3 }));
}

#[test]
fn a_leaderless_majority_is_not_blamed_on_down_nodes() {
    let found = cause([UP, UP, NodeView::Down], None, &[1, 2]);
    assert_eq!(found, Some(Cause::NoLeader { nodes: vec![1, 2] }));
}

#[test]
fn a_leader_that_only_other_nodes_reach_is_out_of_reach() {
    let unreachable = NodeView::OutOfReach { address: "inside:9092".to_owned(), error: "refused".to_owned() };
    let found = cause([unreachable.clone(), UP, UP], Some(1), &[1, 2, 3]);
    let expected = Cause::LeaderOutOfReach { node: 1, address: "inside:9092".to_owned(), error: "refused".to_owned() };
    assert_eq!(found, Some(expected));
    assert_eq!(cause([unreachable, UP, UP], Some(2), &[1, 2, 3]), None, "a reachable node leads");
}

#[test]
fn full_disks_stop_a_partition_if_its_leader_or_its_majority_has_no_room() {
    assert_eq!(
        cause([FULL, FULL, UP], Some(1), &[1, 2, 3]),
        Some(Cause::DisksFull { nodes: vec![1, 2], tiering: Tiering::Unused })
    );
    assert_eq!(
        cause([UP, FULL, NodeView::Down], Some(1), &[1, 2]),
        Some(Cause::DisksFull { nodes: vec![2], tiering: Tiering::Unused })
    );
    assert_eq!(
        cause([UP, FULL, UP], Some(1), &[1, 2, 3]),
        Some(Cause::ReplicasLackRoom { nodes: vec![2], tiering: Tiering::Unused })
    );
    assert_eq!(
        cause([FULL, UP, UP], Some(1), &[1, 2, 3]),
        Some(Cause::DisksFull { nodes: vec![1], tiering: Tiering::Unused })
    );
}

#[test]
fn a_lagging_replica_does_not_stop_its_partition() {
    let found = cause([UP, UP, NodeView::Down], Some(1), &[1, 2]).unwrap();
    assert_eq!(found, Cause::NotInSync { nodes: vec![3] });
    assert!(!found.stops());
}

#[test]
fn a_majority_in_one_of_three_racks_is_reported() {
    use kauri_client::admin::{ClusterDescription, Node};

    let cause = |racks: [&str; 4]| {
        let mut cluster = ClusterDescription::default();
        for (id, rack) in (1..).zip(racks) {
            let node: &mut Node = cluster.nodes.entry(id).or_default();
            (node.id, node.rack) = (id, Some(rack.into()));
        }
        let racks = Racks::of(&cluster);
        only_cause(&ClusterView { racks, ..seen([UP; 3], Some(1), &[1, 2, 3], |_, _| {}) })
    };
    assert_eq!(cause(["a", "a", "b", "c"]), Some(Cause::OneRack { rack: "a".to_owned() }));
    assert_eq!(cause(["a", "b", "c", "a"]), None);
}

#[test]
fn a_full_disk_names_a_failing_store_at_once() {
    let mut seen = seen([FULL; 3], Some(1), &[1, 2, 3], |_, it| it.remote_bytes = 0);
    assert_eq!(only_cause(&seen), Some(Cause::DisksFull { nodes: vec![1, 2, 3], tiering: Tiering::Used }));
    seen.tier_problems.insert(1, vec![TierProblemReport { lasting_ms: 1, ..Default::default() }]);
    let findings = seen.findings();
    assert_eq!(findings[0].cause, Cause::DisksFull { nodes: vec![1, 2, 3], tiering: Tiering::Failing });
    assert_eq!(findings[1].cause.name(), "remote-storage");
}

#[test]
fn damage_withholds_records_only_on_the_leader() {
    let damaged_on = |damaged| {
        let change = |node, it: &mut ReplicaReport| it.damaged_before = if node == damaged { 70 } else { -1 };
        only_cause(&seen([UP; 3], Some(1), &[1, 2, 3], change))
    };
    assert!(damaged_on(1).unwrap().withholds_records());
    assert_eq!(damaged_on(2), None);
}

#[test]
fn load_is_reported_only_where_it_matters() {
    let names = |busy_percent, idle_cores, dead_bytes| {
        let report =
            DescribeReplicasResponse { busy_percent, idle_cores, dead_bytes, total_bytes: 1000, ..Default::default() };
        Vec::from_iter(Cause::of_load(1, &report).iter().map(Cause::name))
    };
    assert_eq!(names(80, 2, 0), ["shard-busy"]);
    assert_eq!(names(79, 8, 101), ["dead-bytes"]);
    assert!(names(100, 1, 100).is_empty());
}
