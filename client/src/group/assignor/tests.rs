//! Each assignor against a table of cases, and all of them against random groups.

use proptest::prelude::*;

use super::*;

/// Parses members: "a: t u" subscribes to topics t and u.
fn members(members: &[&str]) -> Vec<Member> {
    let member = |text: &&str| {
        let (id, topics) = text.split_once(':').unwrap();
        let topics = topics.split_whitespace().map(Str::from).collect();
        Member { id: id.into(), topics, generation: -1, ..Member::default() }
    };
    members.iter().map(member).collect()
}

fn topics(topics: &[(&str, i32)]) -> BTreeMap<Str, i32> {
    topics.iter().map(|(topic, count)| (Str::from(*topic), *count)).collect()
}

/// Formats an assignment as "a: t0 t1 | b: t2".
fn text(shares: &BTreeMap<Str, BTreeSet<TopicPartition>>) -> String {
    let share = |(id, partitions): (&Str, &BTreeSet<TopicPartition>)| {
        let partitions: Vec<String> =
            partitions.iter().map(|(topic, partition)| format!("{topic}{partition}")).collect();
        format!("{id}: {}", partitions.join(" "))
    };
    shares.iter().map(share).collect::<Vec<_>>().join(" | ")
}

/// The same members in the next generation, owning their assignments.
fn next(mut members: Vec<Member>, shares: &BTreeMap<Str, BTreeSet<TopicPartition>>, generation: i32) -> Vec<Member> {
    for member in &mut members {
        member.owned = shares[&member.id].clone();
        member.generation = generation;
    }
    members
}

#[test]
fn a_custom_assignment_is_cooperative_and_its_mistakes_assign_nothing() {
    #[derive(Debug)]
    struct ByNumber;
    impl CustomAssignor for ByNumber {
        fn name(&self) -> Str {
            "by-number".into()
        }

        fn assign(&self, _: &[Member], _: &BTreeMap<Str, i32>) -> BTreeMap<TopicPartition, usize> {
            let all = topics(&[("t", 3), ("u", 2), ("missing", 1)]);
            all.iter().flat_map(partitions_of).map(|partition| (partition.clone(), partition.1 as usize)).collect()
        }
    }
    let (mut group, all) = (members(&["b: t", "a: t u missing"]), topics(&[("t", 3), ("u", 2)]));
    assert_eq!(text(&assign_custom(&ByNumber, group.clone(), &all)), "a: t0 u0 | b: t1");
    group[0].owned.insert(("t".into(), 0));
    assert_eq!(text(&assign_custom(&ByNumber, group, &all)), "a: u0 | b: t1");
}

#[test]
fn range_assignment_matches_kafka() {
    let all = topics(&[("t", 3), ("u", 3)]);
    let shares = assign(Assignor::Range, members(&["a: t u", "b: t u"]), &all);
    assert_eq!(text(&shares), "a: t0 t1 u0 u1 | b: t2 u2");
    let shares = assign(Assignor::Range, members(&["a: t", "b: t u", "c: t"]), &topics(&[("t", 2), ("u", 2)]));
    assert_eq!(text(&shares), "a: t0 | b: t1 u0 u1 | c: ");
}

#[test]
fn round_robin_assignment_matches_kafka() {
    let all = topics(&[("t", 3), ("u", 3)]);
    let shares = assign(Assignor::RoundRobin, members(&["a: t u", "b: t u"]), &all);
    assert_eq!(text(&shares), "a: t0 t2 u1 | b: t1 u0 u2");
    let shares = assign(
        Assignor::RoundRobin,
        members(&["a: t", "b: t u", "c: t u v"]),
        &topics(&[("t", 1), ("u", 2), ("v", 3)]),
    );
    assert_eq!(text(&shares), "a: t0 | b: u0 | c: u1 v0 v1 v2");
}

#[test]
fn static_members_come_first_whatever_their_id() {
    let mut group = members(&["z: t", "a: t"]);
    group[0].instance_id = Some("one".into());
    assert_eq!(text(&assign(Assignor::Range, group, &topics(&[("t", 3)]))), "a: t2 | z: t0 t1");
}

#[test]
fn remaining_members_keep_their_partitions() {
    let all = topics(&[("t", 6)]);
    let two = members(&["a: t", "b: t"]);
    let shares = assign(Assignor::Sticky, two.clone(), &all);
    assert_eq!(text(&shares), "a: t0 t2 t4 | b: t1 t3 t5");
    let mut three = next(two, &shares, 1);
    three.extend(members(&["c: t"]));
    let shares = assign(Assignor::Sticky, three.clone(), &all);
    assert_eq!(text(&shares), "a: t0 t2 | b: t1 t3 | c: t4 t5");
    let mut three = next(three, &shares, 2);
    three.remove(0);
    assert_eq!(text(&assign(Assignor::Sticky, three, &all)), "b: t0 t1 t3 | c: t2 t4 t5");
}

#[test]
fn owned_partitions_move_only_in_the_next_generation() {
    let all = topics(&[("t", 4)]);
    let alone = members(&["a: t"]);
    let shares = assign(Assignor::CooperativeSticky, alone.clone(), &all);
    assert_eq!(text(&shares), "a: t0 t1 t2 t3");
    let mut two = next(alone, &shares, 1);
    two.extend(members(&["b: t"]));
    let shares = assign(Assignor::CooperativeSticky, two.clone(), &all);
    assert_eq!(text(&shares), "a: t0 t1 | b: ");
    assert_eq!(text(&assign(Assignor::CooperativeSticky, next(two, &shares, 2), &all)), "a: t0 t1 | b: t2 t3");
}

#[test]
fn the_claim_of_the_newer_generation_wins() {
    let all = topics(&[("t", 2)]);
    let mut group = members(&["a: t", "b: t"]);
    group[0].owned = BTreeSet::from([("t".into(), 0), ("t".into(), 1)]);
    group[0].generation = 3;
    group[1].owned = BTreeSet::from([("t".into(), 0)]);
    group[1].generation = 4;
    assert_eq!(text(&assign(Assignor::Sticky, group.clone(), &all)), "a: t1 | b: t0");
    assert_eq!(
        text(&assign(Assignor::CooperativeSticky, group, &all)),
        "a: t1 | b: ",
        "t1 is assigned, but t0 is withheld until the member of the older generation revokes it"
    );
}

#[test]
fn load_is_shifted_along_a_chain() {
    // Only member b can take a partition of topic t from a. In turn, b passes a partition of topic u to c.
    let mut group = members(&["a: t", "b: t u", "c: u"]);
    let all = topics(&[("t", 4), ("u", 2)]);
    group[0].owned = (0..3).map(|partition| ("t".into(), partition)).collect();
    group[1].owned = BTreeSet::from([("t".into(), 3), ("u".into(), 0)]);
    group[2].owned = BTreeSet::from([("u".into(), 1)]);
    assert_eq!(text(&assign(Assignor::Sticky, group, &all)), "a: t0 t1 | b: t2 t3 | c: u0 u1");
}

fn any_group() -> impl Strategy<Value = (Vec<Member>, BTreeMap<Str, i32>)> {
    let names = ["t", "u", "v", "w"];
    let member =
        (prop::collection::btree_set(0..4usize, 0..4), prop::collection::btree_set((0..4usize, 0..7), 0..8), 0..3);
    let group = prop::collection::vec(member, 1..7);
    (group, prop::collection::vec(0..7, 4)).prop_map(move |(drawn, counts)| {
        let mut members = Vec::new();
        for (index, (topics, owned, generation)) in drawn.into_iter().enumerate() {
            members.push(Member {
                id: format!("m{index}").into(),
                topics: topics.into_iter().map(|topic| names[topic].into()).collect(),
                owned: owned.into_iter().map(|(topic, partition)| (names[topic].into(), partition)).collect(),
                generation,
                ..Member::default()
            });
        }
        (members, names.iter().map(|name| Str::from(*name)).zip(counts).collect())
    })
}

/// Whether the assignment has the smallest possible sum of squared loads.
fn is_most_even(members: &[Member], shares: &BTreeMap<Str, BTreeSet<TopicPartition>>) -> bool {
    // Harvey's theorem: it is optimal if no chain of handovers reaches a member with two partitions fewer.
    let wants = |member: &Member, partition: &TopicPartition| member.topics.contains(&partition.0);
    members.iter().all(|from| {
        let mut reached = BTreeSet::from([&from.id]);
        loop {
            let movable: Vec<&TopicPartition> = reached.iter().flat_map(|id| &shares[*id]).collect();
            let recipients = members.iter().filter(|member| movable.iter().any(|partition| wants(member, partition)));
            let more: BTreeSet<&Str> = recipients.map(|member| &member.id).chain(reached.iter().copied()).collect();
            if more.len() == reached.len() {
                return reached.iter().all(|id| shares[*id].len() + 2 > shares[&from.id].len());
            }
            reached = more;
        }
    })
}

proptest! {
    #[test]
    fn each_subscribed_partition_goes_to_exactly_one_subscriber((members, partitions) in any_group()) {
        for assignor in [Assignor::Range, Assignor::RoundRobin, Assignor::Sticky] {
            let shares = assign(assignor, members.clone(), &partitions);
            let mut given: Vec<&TopicPartition> = Vec::new();
            for member in &members {
                let share = &shares[&member.id];
                prop_assert!(share.iter().all(|(topic, _)| member.topics.contains(topic)));
                given.extend(share);
            }
            given.sort();
            let wanted: Vec<TopicPartition> = partitions
                .iter()
                .filter(|(topic, _)| members.iter().any(|member| member.topics.contains(*topic)))
                .flat_map(partitions_of)
                .collect();
            prop_assert_eq!(given, wanted.iter().collect::<Vec<_>>(), "{:?}", assignor);
        }
    }

    #[test]
    fn sticky_assignments_are_balanced_and_stable((members, partitions) in any_group()) {
        let shares = assign(Assignor::Sticky, members.clone(), &partitions);
        prop_assert!(is_most_even(&members, &shares), "{}", text(&shares));
        let again = assign(Assignor::Sticky, next(members, &shares, 9), &partitions);
        prop_assert_eq!(again, shares);
    }

    /// The final assignment is balanced, and no partition ever has two owners.
    #[test]
    fn cooperative_rebalances_converge((mut members, partitions) in any_group()) {
        // Start from a consistent generation, in which each partition has one owner.
        members.iter_mut().for_each(|member| member.owned.clear());
        let mut shares = assign(Assignor::CooperativeSticky, members.clone(), &partitions);
        members = next(members, &shares, 1);
        members.push(Member { id: "new".into(), topics: partitions.keys().cloned().collect(), generation: -1, ..Member::default() });
        for generation in 2.. {
            prop_assert!(generation < 5, "the assignment does not converge within three rebalances");
            let more = assign(Assignor::CooperativeSticky, members.clone(), &partitions);
            for member in &members {
                let taken = more[&member.id].difference(&member.owned);
                for partition in taken {
                    prop_assert!(members.iter().all(|other| !other.owned.contains(partition)), "partition has owner");
                }
            }
            let has_converged = more == shares;
            shares = more;
            members = next(members, &shares, generation);
            if has_converged {
                break;
            }
        }
        prop_assert!(is_most_even(&members, &shares));
    }
}
