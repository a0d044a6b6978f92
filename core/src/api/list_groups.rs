//! ListGroups: the groups that this node coordinates. Tools ask every node.
//!
//! Invariant: a response without an error has the groups of every partition whose leader is this node in its Metadata.

use std::collections::BTreeMap;

use kauri_protocol::{
    error::ErrorCode,
    messages::{ListGroupsRequest, ListGroupsResponse, list_groups::ListedGroup},
    wire::Str,
};

use super::{Operation, Progress, RequestContext, Resource, access, done};
use crate::{
    broker::Broker,
    coordinator::group::{GROUPS_TOPIC, state::GroupsState},
    time::Now,
};

pub(super) fn start(broker: &mut Broker, _: Now, context: &RequestContext, request: ListGroupsRequest) -> Progress {
    let passes = |filter: &[Str], value: &str| {
        filter.is_empty() || filter.iter().any(|wanted| wanted.eq_ignore_ascii_case(value))
    };
    // Cache the result per type and state, because a filter may be long.
    let mut is_wanted = BTreeMap::new();
    let all = broker.coordinators.led_coordinators::<GroupsState>(&broker.replicas).flat_map(|groups| groups.iter());
    let wanted = all.filter(|(_, group)| {
        *is_wanted.entry((group.group_type().name(), group.state_name())).or_insert_with_key(|(kind, state)| {
            passes(&request.types_filter, kind) && passes(&request.states_filter, state)
        })
    });
    let access = access(broker, context);
    let sees_all = access.may_on_cluster(Operation::Describe);
    let wanted = wanted.filter(|(name, _)| sees_all || access.may(Operation::Describe, Resource::Group, name.as_str()));
    let groups = wanted.map(|(name, group)| ListedGroup {
        group_id: Str::from(name.as_str()),
        protocol_type: Str::from(group.protocol_type()),
        group_state: Str::from_static(group.state_name()),
        group_type: Str::from_static(group.group_type().name()),
    });
    let error_code = if is_loading(broker) { ErrorCode::CoordinatorLoadInProgress } else { ErrorCode::None };
    done(context, &ListGroupsResponse { error_code, groups: groups.collect(), ..Default::default() })
}

fn is_loading(broker: &Broker) -> bool {
    let mut partitions = broker.image().topic_by_name(GROUPS_TOPIC).into_iter().flat_map(|topic| &topic.partitions);
    partitions.any(|partition| {
        let leader = broker.cluster.leader_of(&broker.replicas, partition.group);
        leader.is_some_and(|it| it.node == broker.config.node) && !broker.coordinators.coordinates(partition.group)
    })
}
