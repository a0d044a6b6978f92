//! The ranges of offsets and the assignor, against their definitions.

use std::collections::{BTreeMap, BTreeSet};

use kauri_core::{
    ids::{NodeId, Offset},
    partition::share::{Ranges, Span},
    rng::Stream,
};
use kauri_protocol::messages::ShareGroupDescribeRequest;

use super::{NAME, coordinate, heartbeat_request, prepared, small};
use crate::{
    client::{TOPIC, more_partitions_request},
    world::World,
};

#[test]
fn ranges_behave_as_a_map_of_single_offsets() {
    let mut random = Stream::new(1, NodeId(0), "ranges", 0);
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

#[test]
fn assignment_is_even_and_sticky() {
    let mut world = prepared(World::formed_with(1, small), &[]);
    coordinate(&mut world, &more_partitions_request(&[(TOPIC, 5)]));
    let mut before = BTreeSet::new();
    for (changed, epoch) in (0..12).map(|member| (member, 0)).chain((0..11).map(|member| (member, -1))) {
        coordinate(&mut world, &heartbeat_request(NAME, &changed.to_string(), epoch));
        let describe = ShareGroupDescribeRequest { group_ids: vec![NAME.into()], ..Default::default() };
        let members = coordinate(&mut world, &describe).groups.remove(0).members;
        let (mut seats, mut loads) = (BTreeSet::new(), BTreeSet::new());
        for member in &members {
            let beat = coordinate(&mut world, &heartbeat_request(NAME, &member.member_id, member.member_epoch));
            let partitions = &beat.assignment.unwrap().topic_partitions[0].partitions;
            loads.insert(partitions.len());
            seats.extend(partitions.iter().map(|partition| (*partition, member.member_id.to_string())));
        }
        let sharing = members.len().div_ceil(5);
        assert!(
            (0..5).all(|partition| seats.iter().filter(|seat| seat.0 == partition).count() == sharing),
            "{seats:?}"
        );
        assert!(loads.last().unwrap() - loads.first().unwrap() <= 1, "{seats:?}");
        if before.len() == seats.len() {
            let moved = before.symmetric_difference(&seats).count() / 2;
            let of_changed = before.union(&seats).filter(|seat| seat.1 == changed.to_string()).count();
            assert_eq!(moved, of_changed, "only the seats of the member that came or went move: {before:?} {seats:?}");
        }
        before = seats;
    }
}
