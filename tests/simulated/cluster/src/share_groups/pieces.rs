//! The ranges of offsets and the assignor, against their definitions.

use std::collections::{BTreeMap, BTreeSet};

use kauri_core::{
    ids::{NodeId, Offset},
    partition::share::{Ranges, Span},
    rng::Rng,
};

use super::{NAME, coordinate, heartbeat_request, prepared, small};
use crate::world::World;

#[test]
fn ranges_behave_as_a_map_of_single_offsets() {
    let mut random = Rng::new(1, NodeId(0), "ranges", 0);
    let (mut ranges, mut model) = (Ranges::default(), BTreeMap::new());
    for _ in 0..5_000 {
        let mut span = || Span::ALL.since(Offset(random.below(40) as i64)).take(random.below(12));
        let (changed, asked) = (span(), span());
        model.retain(|offset, _| !(changed.start.0..changed.end.0).contains(offset));
        match random.below(4) {
            0 => ranges.remove(changed),
            value => {
                ranges.set(changed, value);
                model.extend((changed.start.0..changed.end.0).map(|offset| (offset, value)));
            }
        }
        let found =
            ranges.within(asked).flat_map(|(span, value)| (span.start.0..span.end.0).map(move |it| (it, value)));
        assert!(found.eq(model.range(asked.start.0..asked.end.0).map(|(offset, value)| (*offset, *value))));
        let starts = model.iter().filter(|(offset, value)| model.get(&(*offset - 1)) != Some(value)).count();
        assert_eq!((ranges.offsets(), ranges.len()), (model.len() as u64, starts));
    }
}

/// The partitions that each member gets of two topics with `partitions` each, by topic.
fn assignments(members: usize, partitions: i32) -> Vec<Vec<Vec<i32>>> {
    let mut world = prepared(World::formed_with(1, small), &[]);
    world.create_topics(NodeId(1), &["a", "b"], partitions, 1);
    let mut beat = |member: usize, epoch| {
        let mut request = heartbeat_request(NAME, &member.to_string(), epoch);
        request.subscribed_topic_names = Some(vec!["a".into(), "b".into()]);
        coordinate(&mut world, &request)
    };
    let epochs: Vec<i32> = (0..members).map(|member| beat(member, 0).member_epoch).collect();
    let assigned = (0..).zip(epochs).map(|(member, epoch)| beat(member, epoch).assignment.unwrap().topic_partitions);
    assigned.map(|topics| topics.into_iter().map(|topic| topic.partitions).collect()).collect()
}

#[test]
fn members_share_every_topic_evenly_within_a_bound() {
    for (members, partitions, sharing) in [(2, 6, 2), (3, 3, 3), (40, 1, 40), (40, 3, 32), (20, 64, 16)] {
        let all = assignments(members, partitions);
        for topic in 0..2 {
            let loads: BTreeSet<usize> = all.iter().map(|member| member[topic].len()).collect();
            assert!(loads.last().unwrap() - loads.first().unwrap() <= 1, "{all:?}");
            for partition in 0..partitions {
                assert_eq!(all.iter().filter(|member| member[topic].contains(&partition)).count(), sharing, "{all:?}");
            }
        }
    }
}
