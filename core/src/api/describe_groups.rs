//! DescribeGroups: a linearizable read of the state and members of consumer groups.

use std::collections::BTreeSet;

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeGroupsRequest, DescribeGroupsResponse,
        describe_groups::{DescribedGroup, DescribedGroupMember},
    },
    wire::Str,
};

use super::{Operation, Progress, RequestContext, Resource, access, done, groups, wait, waits_for};
use crate::{
    broker::Broker,
    coordinator::group::{
        classic::ClassicGroup,
        member::Member,
        names::{GroupName, MemberId},
    },
    ids::{GroupId, Offset, Waiter},
    time::Now,
};

/// Bytes of group descriptions in one response.
const GROUPS_DESCRIBED_BYTES_MAX: usize = 64 << 20;
/// Kafka's state name for a consumer group that does not exist.
const DEAD: &str = "Dead";

#[derive(Debug)]
struct Pending {
    /// Each group's result, plus its name and coordinator partition while its read index is pending.
    groups: Vec<(DescribedGroup, Option<(GroupName, GroupId)>)>,
    /// The size of the member metadata and assignments described so far.
    bytes: usize,
    /// Whether the client requested its authorized operations.
    asks_operations: bool,
}

waits_for! {
    enum Event {
        Confirmed { part: u32, result: Result<Offset, ErrorCode> },
    }
}

pub(super) fn start(broker: &mut Broker, _: Now, context: &RequestContext, request: DescribeGroupsRequest) -> Progress {
    // Deduplicate, so that a small request cannot cause a huge response.
    let mut seen = BTreeSet::new();
    let asked = request.groups.into_iter().filter(|group| seen.insert(group.clone()));
    let groups = asked.zip(0..).map(|(group_id, part)| {
        let authorized = access(broker, context).group(Operation::Describe, &group_id);
        let waits = authorized.and_then(|()| groups::confirm(broker, &group_id, Waiter { request: context.id, part }));
        let error_code = waits.as_ref().err().copied().unwrap_or(ErrorCode::None);
        (DescribedGroup { group_id, error_code, ..Default::default() }, waits.ok())
    });
    let pending =
        Pending { groups: groups.collect(), bytes: 0, asks_operations: request.include_authorized_operations };
    respond_if_complete(broker, context, pending)
}

fn resume(broker: &mut Broker, _: Now, context: &RequestContext, mut pending: Pending, event: Event) -> Progress {
    let Event::Confirmed { part, result } = event;
    let (described, waits) = &mut pending.groups[part as usize];
    let (name, partition) = waits.take().expect("each is confirmed once");
    match (result, groups::get(broker, partition, &name)) {
        (Err(_), _) => described.error_code = ErrorCode::NotCoordinator,
        (Ok(_), Some(group)) => {
            let of_member = |member: &Member| {
                member.assignment.len()
                    + member.profile.protocols.iter().map(|known| known.metadata.len()).sum::<usize>()
            };
            pending.bytes += group.members().values().map(of_member).sum::<usize>();
            if pending.bytes <= GROUPS_DESCRIBED_BYTES_MAX {
                describe(described, group);
            } else {
                // The response would be too large; the client can retry with fewer groups.
                described.error_code = ErrorCode::InvalidRequest;
            }
        }
        (Ok(_), None) => {
            described.group_state = Str::from_static(DEAD);
            if context.version >= 6 {
                described.error_code = ErrorCode::GroupIdNotFound;
                described.error_message = Some(Str::from_static("there is no such group"));
            }
        }
    }
    respond_if_complete(broker, context, pending)
}

fn respond_if_complete(broker: &Broker, context: &RequestContext, pending: Pending) -> Progress {
    if pending.groups.iter().any(|(_, waits)| waits.is_some()) {
        return wait(pending, resume);
    }
    let mut groups: Vec<DescribedGroup> = pending.groups.into_iter().map(|(described, _)| described).collect();
    for group in groups.iter_mut().filter(|group| pending.asks_operations && group.error_code == ErrorCode::None) {
        group.authorized_operations = access(broker, context).operations(true, Resource::Group, &group.group_id);
    }
    done(context, &DescribeGroupsResponse { groups, ..Default::default() })
}

fn describe(described: &mut DescribedGroup, group: &ClassicGroup) {
    let member = |(id, member): (&MemberId, &Member)| DescribedGroupMember {
        member_id: Str::from(id.as_str()),
        group_instance_id: member.profile.instance.as_ref().map(|instance| Str::from(instance.as_str())),
        client_id: Str::from(&*member.profile.client),
        client_host: Str::from(&*member.profile.host),
        member_metadata: group.protocol().and_then(|name| member.profile.metadata(name)).cloned().unwrap_or_default(),
        member_assignment: member.assignment.clone(),
    };
    described.group_state = Str::from_static(group.phase().name());
    described.protocol_type = Str::from(group.protocol_type());
    described.protocol_data = Str::from(group.protocol().unwrap_or_default());
    described.members = group.members().iter().map(member).collect();
}
