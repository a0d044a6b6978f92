//! JoinGroup: adds a member to a consumer group's next generation, and responds when that generation is formed.

use std::time::Duration;

use kauri_protocol::{
    error::ErrorCode,
    messages::{JoinGroupRequest, JoinGroupResponse, join_group::JoinGroupResponseMember},
    wire::Str,
};

use super::{Operation, Progress, RequestContext, access, done, groups, groups::GroupEvent, views, wait};
use crate::{
    broker::Broker,
    coordinator::group::{
        commands::{Action, Join},
        member::{Profile, Protocol},
        names::{GroupName, MemberId},
        reply::{GroupReply, Joined},
        state::GroupsState,
    },
    ids::GroupId,
    time::Now,
};

/// Assignment protocols that a member may list. Clients list one to four.
const GROUP_PROTOCOLS_MAX: usize = 32;
/// From this version on, a client gets a member id before it joins, so that a lost response leaves no orphaned member
/// in the group (KIP-394).
const NEEDS_ID_SINCE: i16 = 4;
/// The longest client id or instance id that is used as the prefix of a member id.
const MEMBER_PREFIX_BYTES_MAX: usize = 200;

/// Keeps the request's member id, which error responses echo.
#[derive(Debug)]
struct Pending {
    member: Str,
    /// A newly issued member id. A failed join releases it; otherwise the rebalance would wait for that member.
    pending_id: Option<(GroupId, GroupName, MemberId)>,
}

/// Why a join was refused, and the member id to return.
struct Refused {
    error: ErrorCode,
    member: Option<MemberId>,
}

impl From<ErrorCode> for Refused {
    fn from(error: ErrorCode) -> Self {
        Self { error, member: None }
    }
}

pub(super) fn start(broker: &mut Broker, now: Now, context: &RequestContext, request: JoinGroupRequest) -> Progress {
    match join(broker, now, context, &request) {
        Ok(pending_id) => wait(Pending { member: request.member_id.detached(), pending_id }, resume),
        Err(Refused { error, member }) => {
            let member = member.map_or(request.member_id, |member| Str::from(member.as_str()));
            done(context, &refused(context, error, member))
        }
    }
}

fn join(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: &JoinGroupRequest,
) -> Result<Option<(GroupId, GroupName, MemberId)>, Refused> {
    let client = context.client.id.as_str();
    access(broker, context).group(Operation::Read, &request.group_id)?;
    let group = groups::group_with_members(&request.group_id)?;
    let session = u64::try_from(request.session_timeout_ms).map(Duration::from_millis).unwrap_or_default();
    if !(broker.config.group_session_min..=broker.config.group_session_max).contains(&session) {
        return Err(ErrorCode::InvalidSessionTimeout.into());
    }
    // Protocol selection is quadratic in the number of protocols per member.
    if request.protocols.len() > GROUP_PROTOCOLS_MAX {
        return Err(ErrorCode::InvalidRequest.into());
    }
    let partition = views::coordinated_with_room::<GroupsState>(broker, group.as_str())?;
    let instance = groups::instance(request.group_instance_id.as_ref());
    if request.member_id.is_empty() && groups::is_full(broker, context, partition, &group) {
        // A restarted static member replaces itself, so it needs no room.
        let known = groups::get(broker, partition, &group);
        let is_rejoin =
            known.zip(instance.as_ref()).is_some_and(|(known, instance)| known.static_member(instance).is_some());
        if !is_rejoin {
            return Err(ErrorCode::GroupMaxSizeReached.into());
        }
    }
    let members_max = match groups::get(broker, partition, &group) {
        Some(known) if known.managed().is_some() && known.member_count() > 0 => {
            broker.config.consumer_group_members_max
        }
        _ => broker.config.group_members_max,
    };
    let (member, is_new) = match groups::member(&request.member_id) {
        Some(member) => {
            let is_new = groups::timers(broker, partition).is_some_and(|timers| timers.is_pending_id(&group, &member));
            groups::renew_session(broker, now, partition, &group, &member);
            (member, is_new)
        }
        None => {
            let member = new_member_id(broker, instance.as_ref().map_or(client, |instance| instance.as_str()));
            if instance.is_none() && context.version >= NEEDS_ID_SINCE {
                let known = groups::get(broker, partition, &group);
                if known.is_some_and(|known| !known.has_room_for(&member, members_max)) {
                    return Err(ErrorCode::GroupMaxSizeReached.into());
                }
                return if groups::timers(broker, partition).is_some_and(|timers| {
                    timers.add_pending_id(now.monotonic, context.client.user_id(), &group, member.clone(), session)
                }) {
                    Err(Refused { error: ErrorCode::MemberIdRequired, member: Some(member) })
                } else {
                    Err(ErrorCode::GroupMaxSizeReached.into())
                };
            }
            (member, true)
        }
    };
    let protocols = request
        .protocols
        .iter()
        .map(|protocol| Protocol { name: protocol.name.as_str().into(), metadata: protocol.metadata.clone() });
    let rebalance_timeout = match request.rebalance_timeout_ms {
        0.. => request.rebalance_timeout_ms,
        _ => request.session_timeout_ms,
    };
    let profile = Profile {
        instance,
        client: client.into(),
        host: groups::client_host(context),
        viewer: groups::viewer(broker, context),
        session_timeout: request.session_timeout_ms.unsigned_abs(),
        rebalance_timeout: rebalance_timeout.unsigned_abs(),
        protocols: protocols.collect(),
    };
    let protocol_type = request.protocol_type.as_str().into();
    let pending_id = is_new.then(|| (partition, group.clone(), member.clone()));
    let join = Join { member, is_new, members_max, protocol_type, profile };
    groups::submit(broker, context, partition, &group, Action::Join(join), 0);
    Ok(pending_id)
}

fn resume(broker: &mut Broker, now: Now, context: &RequestContext, pending: Pending, event: GroupEvent) -> Progress {
    let response = match event.outcome {
        Ok(GroupReply::Joined(joined)) => build_response(context, joined),
        Err(error) => {
            if let (ErrorCode::GroupMaxSizeReached | ErrorCode::InconsistentGroupProtocol, Some(pending_id)) =
                (error, pending.pending_id)
            {
                let (partition, group, member) = pending_id;
                groups::release_pending_id(broker, now, partition, &group, &member);
            }
            refused(context, error, pending.member)
        }
        Ok(other) => unreachable!("unexpected coordinator reply to JoinGroup: {other:?}"),
    };
    done(context, &response)
}

fn build_response(context: &RequestContext, joined: Joined) -> JoinGroupResponse {
    let Joined { generation, protocol_type, protocol, mut leader, member, mut members, replaced } = joined;
    let mut skip_assignment = false;
    if let Some(before) = replaced
        && leader == member
    {
        // A restarted static group leader must not compute a new assignment. Versions before 9 have no
        // `skip_assignment`, so name the member's old id as the leader, which makes it act as a follower.
        if context.version >= 9 {
            skip_assignment = true;
        } else {
            leader = before;
            members = Vec::new();
        }
    }
    let members = members.into_iter().map(|member| JoinGroupResponseMember {
        member_id: Str::from(member.id.as_str()),
        group_instance_id: member.instance.map(|instance| Str::from(instance.as_str())),
        metadata: member.metadata,
    });
    JoinGroupResponse {
        generation_id: generation,
        protocol_type: Some(Str::from(&*protocol_type)),
        protocol_name: Some(Str::from(&*protocol)),
        leader: Str::from(leader.as_str()),
        skip_assignment,
        member_id: Str::from(member.as_str()),
        members: members.collect(),
        ..Default::default()
    }
}

fn refused(context: &RequestContext, error_code: ErrorCode, member_id: Str) -> JoinGroupResponse {
    // "No protocol" is null from version 7 on, and an empty string before.
    let protocol_name = if context.version >= 7 { None } else { Some(Str::default()) };
    JoinGroupResponse { error_code, member_id, protocol_name, ..Default::default() }
}

/// Generates a unique member id from the client's name, unless it is too long, and 128 random bits.
fn new_member_id(broker: &mut Broker, client: &str) -> MemberId {
    let client = Some(client).filter(|client| client.len() <= MEMBER_PREFIX_BYTES_MAX).unwrap_or("member");
    MemberId::new(&format!("{client}-{}", broker.process.random_uuid()))
}
