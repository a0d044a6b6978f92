//! Members of several clients move a live group to the consumer protocol (KIP-848) and back, while nodes are killed.
//!
//! In the end every record was processed and committed, and no member has lost a partition without a revocation.

use kauri_client::admin::GroupType;

use super::{
    feed::Feed,
    members::{GROUP, Member, Observer, ProcessedRecords, TIMEOUT, TOPIC},
};
use crate::{cluster::Cluster, kafka::Client};

pub(super) fn run(kills: usize, commands: &[String]) {
    let partitions = 2 * commands.len() as i32;
    let mut cluster = Cluster::start_with(3, "group_initial_rebalance_delay_ms = 500");
    let bootstrap = cluster.bootstrap();
    Client::new(&bootstrap, TIMEOUT).create_topic(TOPIC, partitions, 3);
    let (feed, work) = (Feed::start(&cluster, TOPIC, partitions), ProcessedRecords::default());
    let observer = Observer::new(&cluster);
    let start = |command: &str, protocol: &str| {
        Member::start(&format!("env KAURI_PROTOCOL={protocol} {command}"), &bootstrap, TOPIC, GROUP, &work)
    };
    let mut members: Vec<Member> = commands.iter().map(|command| start(command, "classic")).collect();
    observer.until_shared_by(commands.len(), partitions, &mut members);

    let steps = ["consumer", "classic"].into_iter().flat_map(|protocol| commands.iter().map(move |it| (protocol, it)));
    for (step, (protocol, command)) in steps.enumerate() {
        members.remove(0).end();
        members.push(start(command, protocol));
        // The kills are spread evenly over the steps, and fall into their rebalances.
        let is_killing = (step + 1) * kills / (2 * commands.len()) > step * kills / (2 * commands.len());
        let killed = is_killing.then(|| Client::new(&bootstrap, TIMEOUT).coordinator_id(GROUP));
        killed.into_iter().for_each(|node| cluster.node(node).kill());
        let group = observer.until_shared_by(commands.len(), partitions, &mut members);
        let classic = group.members.iter().filter(|member| member.is_classic).count();
        assert_eq!(classic, commands.len().abs_diff(step + 1), "wrong number of members with the classic protocol");
        assert_eq!(group.group_type == GroupType::Classic, classic == commands.len(), "{group:?}");
        work.until_all_progress(partitions);
        killed.into_iter().for_each(|node| cluster.node(node).start());
        cluster.wait_until_ready();
        let note = killed.map(|node| format!(", after node {node} was killed")).unwrap_or_default();
        println!("a {} group with {classic} classic members of {}{note}", group.group_type, commands.len());
    }
    observer.until_all_is_committed(&cluster, feed, &work, members, partitions);
    assert_eq!(work.losses(), 0, "no member loses its partitions during the migration");
    cluster.assert_all_running();
}
