//! DescribeGroups: a linearizable read of the state and members of classic groups.

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeGroupsRequest, DescribeGroupsResponse,
        describe_groups::{DescribedGroup, DescribedGroupMember},
    },
    wire::Str,
};

use super::{Progress, RequestContext, done, groups, groups::Described};
use crate::{
    broker::Broker,
    coordinator::group::{any_group::Group, member::Member, names::MemberId},
    time::Now,
};

/// Kafka's state name for a group that does not exist, or is not classic.
const DEAD: &str = "Dead";

pub(super) fn start(broker: &mut Broker, _: Now, context: &RequestContext, request: DescribeGroupsRequest) -> Progress {
    groups::describe::<DescribedGroup>(broker, context, request.groups, request.include_authorized_operations)
}

impl Described for DescribedGroup {
    fn refused(group_id: Str, error_code: ErrorCode) -> Self {
        Self { group_id, error_code, ..Default::default() }
    }

    fn new(_: &Broker, context: &RequestContext, group_id: Str, known: Option<&Group>, operations: i32) -> Self {
        let dead = Self { group_id, group_state: Str::from_static(DEAD), ..Default::default() };
        let group = match known.and_then(Group::classic) {
            Some(group) => group,
            None if context.version < 6 => return Self { authorized_operations: operations, ..dead },
            None => {
                let error_message = Some(groups::not_found_message(known));
                return Self { error_code: ErrorCode::GroupIdNotFound, error_message, ..dead };
            }
        };
        let member = |(id, member): (&MemberId, &Member)| DescribedGroupMember {
            member_id: Str::from(id.as_str()),
            group_instance_id: member.profile.instance.as_ref().map(|instance| Str::from(instance.as_str())),
            client_id: Str::from(&*member.profile.client),
            client_host: Str::from(&*member.profile.host),
            member_metadata: group
                .protocol()
                .and_then(|name| member.profile.metadata(name))
                .cloned()
                .unwrap_or_default(),
            member_assignment: member.assignment.clone(),
        };
        Self {
            group_state: Str::from_static(group.phase().name()),
            protocol_type: Str::from(group.protocol_type()),
            protocol_data: Str::from(group.protocol().unwrap_or_default()),
            members: group.members().iter().map(member).collect(),
            authorized_operations: operations,
            ..dead
        }
    }

    fn respond(context: &RequestContext, groups: Vec<Self>) -> Progress {
        done(context, &DescribeGroupsResponse { groups, ..Default::default() })
    }
}
