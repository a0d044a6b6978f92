//! DescribeBalance: the nodes, the moves under way and the balancer's plan.
//!
//! Only the controller has the load reports. Other nodes respond with NOT_CONTROLLER and the controller's id.

use std::collections::{BTreeMap, BTreeSet};

use kauri_protocol::{
    error::ErrorCode,
    messages::{
        DescribeBalanceRequest, DescribeBalanceResponse,
        describe_balance::{BalanceMove, BalanceNode},
    },
    wire::Str,
};

use super::{Operation, Progress, RequestContext, access, done, security_changes::confirmed};
use crate::{
    broker::Broker,
    controller::{MoveStatus, NodeStatus},
    ids::NodeId,
    metadata::{MetadataImage, Node, NodeIntent},
    time::Now,
};

pub(super) fn start(
    broker: &mut Broker,
    now: Now,
    context: &RequestContext,
    request: DescribeBalanceRequest,
) -> Progress {
    if let Err(error_code) = access(broker, context).cluster(Operation::Describe) {
        return done(context, &DescribeBalanceResponse { error_code, ..Default::default() });
    }
    // Use a linearizable read: a deposed controller would report a removal as not started.
    confirmed(broker, now, context, request, |broker, now, context, request, read| match read {
        Ok(()) => done(context, &describe(broker, now, request)),
        Err((error_code, message)) => {
            let error_message = Some(message.into());
            done(context, &DescribeBalanceResponse { error_code, error_message, ..Default::default() })
        }
    })
}

fn describe(broker: &Broker, now: Now, request: DescribeBalanceRequest) -> DescribeBalanceResponse {
    let leaving = request.assume_leaving.into_iter().map(NodeId).filter(|node| broker.image().node(*node).is_some());
    let leaving = Vec::from_iter(leaving.collect::<BTreeSet<_>>());
    let image = broker.image().with_intent(&leaving, NodeIntent::Leaving);
    let report = match broker.controller.balance_report(
        &broker.config,
        &broker.network,
        &broker.replicas,
        &broker.cluster,
        now,
        &image,
    ) {
        Ok(report) => report,
        Err(controller) => {
            let controller_id = controller.map_or(-1, |node| node.0);
            return DescribeBalanceResponse {
                error_code: ErrorCode::NotController,
                controller_id,
                ..Default::default()
            };
        }
    };
    let mut sole: BTreeMap<NodeId, usize> = BTreeMap::new();
    for partition in image.partitions().filter(|partition| partition.all_replicas().count() == 1) {
        *sole.entry(partition.replicas[0].node).or_default() += 1;
    }
    DescribeBalanceResponse {
        controller_id: broker.config.node.0,
        mode: Str::from_static(report.mode.name()),
        pinned_partitions: count(image.partitions().filter(|partition| partition.is_pinned).count()),
        feature_level: image.level().0.into(),
        upgraded_ms: image.upgraded_at().map_or(-1, |at| now.wall.0.saturating_sub(at.0).max(0)),
        nodes: report.nodes.iter().map(|node| describe_node(&image, node, &sole)).collect(),
        moves: report.moves.iter().map(|status| describe_move(&image, status)).collect(),
        ..Default::default()
    }
}

fn describe_node(image: &MetadataImage, status: &NodeStatus, sole: &BTreeMap<NodeId, usize>) -> BalanceNode {
    let registration = image.node(status.node).and_then(|node| node.registration.as_ref());
    BalanceNode {
        node_id: status.node.0,
        intent: Str::from_static(status.intent.name()),
        is_also_in_maintenance: image.node(status.node).is_some_and(|node| node.is_also_in_maintenance),
        is_up: status.is_up,
        down_ms: signed(status.down_for.as_millis()),
        is_voter: status.is_voter,
        rack: registration.and_then(|known| known.rack.as_deref()).map(Str::from),
        host: registration.and_then(|known| known.host.as_deref()).map(Str::from).unwrap_or_default(),
        peer_address: registration.map(|known| known.peer_address.as_str().into()).unwrap_or_default(),
        newest_level: image.node(status.node).map(Node::newest_level).unwrap_or_default().0.into(),
        successor_id: image.node(status.node).and_then(|node| node.successor).map_or(-1, |node| node.0),
        replicas: count(status.replicas),
        leaders: count(status.leaders),
        sole_replicas: count(sole.get(&status.node).copied().unwrap_or(0)),
        bytes: signed(status.bytes),
        total_bytes: status.disk.map_or(-1, |disk| signed(disk.total_bytes)),
        usable_bytes: status.disk.map_or(-1, |disk| signed(disk.free_bytes)),
        traffic: status.traffic.map_or(-1, signed),
    }
}

fn describe_move(image: &MetadataImage, status: &MoveStatus) -> BalanceMove {
    let (topic, index) = image.topic_of_group(status.group).expect("a moving partition is in the image");
    BalanceMove {
        topic: topic.name.as_str().into(),
        partition_index: index.0,
        from: status.from.iter().map(|node| node.0).collect(),
        to: status.to.iter().map(|node| node.0).collect(),
        cause: Str::from_static(status.cause.name()),
        running_ms: status.running_for.map_or(-1, |time| signed(time.as_millis())),
        bytes: signed(status.bytes),
        bytes_left: signed(status.bytes_left),
        obstacle: status.obstacle.map(|obstacle| obstacle.to_string().into()),
    }
}

fn count(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

fn signed(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}
