//! ListGroups: the groups that this node coordinates. Tools ask every node.

use std::collections::BTreeMap;

use kauri_protocol::{
    messages::{ListGroupsRequest, ListGroupsResponse, list_groups::ListedGroup},
    wire::Str,
};

use super::{Operation, Progress, RequestContext, Resource, access, done};
use crate::{broker::Broker, coordinator::group::state::GroupsState, time::Now};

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
    done(context, &ListGroupsResponse { groups: groups.collect(), ..Default::default() })
}
