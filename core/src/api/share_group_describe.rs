//! ShareGroupDescribe: a linearizable read of the state, epochs and members of share groups (KIP-932).

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        ShareGroupDescribeRequest, ShareGroupDescribeResponse,
        share_group_describe::{DescribedShareGroup, ShareGroupMember},
    },
    wire::Str,
};

use super::{Progress, RequestContext, consumer_group_describe, done, groups, groups::Described};
use crate::{
    broker::Broker,
    coordinator::group::{
        any_group::{Group, GroupType},
        share::ASSIGNOR,
    },
    time::Now,
};

pub(super) fn start(
    broker: &mut Broker,
    _: Now,
    context: &RequestContext,
    request: ShareGroupDescribeRequest,
) -> Progress {
    groups::describe::<DescribedShareGroup>(broker, context, request.group_ids, request.include_authorized_operations)
}

impl Described for DescribedShareGroup {
    fn refused(group_id: Str, error_code: ErrorCode) -> Self {
        Self { group_id, error_code, ..Default::default() }
    }

    fn new(broker: &Broker, context: &RequestContext, group_id: Str, known: Option<&Group>, operations: i32) -> Self {
        let group = match consumer_group_describe::visible(broker, context, (&group_id, GroupType::Share), known) {
            Ok(group) => group,
            Err((error, why)) => return Self { error_message: Some(why), ..Self::refused(group_id, error) },
        };
        let members = group.members().iter().map(|(id, member)| ShareGroupMember {
            member_id: Str::from(id.as_str()),
            rack_id: member.settings.rack.as_deref().map(Str::from),
            member_epoch: member.epoch,
            client_id: Str::from(&*member.settings.profile.client),
            client_host: Str::from(&*member.settings.profile.host),
            subscribed_topic_names: member.settings.subscription.names.iter().map(|name| Str::from(&**name)).collect(),
            assignment: consumer_group_describe::assignment(group, &member.assignment()),
        });
        Self {
            group_id,
            group_state: Str::from_static(group.state_name()),
            group_epoch: group.epoch(),
            assignment_epoch: group.target_epoch(),
            assignor_name: Str::from_static(ASSIGNOR),
            members: members.collect(),
            authorized_operations: operations,
            ..Default::default()
        }
    }

    fn respond(context: &RequestContext, groups: Vec<Self>) -> Progress {
        done(context, &ShareGroupDescribeResponse { groups, ..Default::default() })
    }
}
