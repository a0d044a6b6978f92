//! Very many groups, and very many members that join at once.
//!
//! Measures how long groups take to stabilise, and the cost of their heartbeats. Each member has its own connection, as
//! JoinGroup blocks it. Members send raw requests and fetch nothing: 10,000 real consumers would overload the machine.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kauri_protocol::{
    ErrorCode, Message, Reader, RequestMessage, ResponseHeader, Str,
    header::request_frame,
    messages::{
        FindCoordinatorRequest, HeartbeatRequest, JoinGroupRequest, SyncGroupRequest,
        join_group::JoinGroupRequestProtocol, sync_group::SyncGroupRequestAssignment,
    },
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    runtime::Runtime,
};

use super::{Extent, feed::runtime};
use crate::{
    cluster::{Cluster, Node},
    kafka::Client,
    polling::until,
};

const MEMBERS: usize = 10;
/// The number of members that join one group at once, in each of two waves.
const CROWD: usize = 100;
/// The test fails if more than one in this many consumer groups rebalances again after forming.
const GROUPS_PER_REPEATED: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(120);
const HEARTBEAT: Duration = Duration::from_secs(3);
const SESSION_MS: i32 = 45_000;

pub(super) fn run(extent: Extent) {
    let (groups, idle) = match extent {
        Extent::Quick => (100, Duration::from_secs(5)),
        Extent::Full => (1_000, Duration::from_secs(30)),
    };
    let mut cluster = Cluster::start(3);
    // The first FindCoordinator request creates the offsets topic.
    Client::new(&cluster.bootstrap(), TIMEOUT).coordinator_id("first");
    let before: Vec<u64> = cluster.nodes.iter().map(Node::memory_bytes).collect();
    let runtime = runtime();

    let began = Instant::now();
    let all = Groups::default();
    for group in 0..groups {
        all.join(&runtime, &cluster, &format!("group-{group}"), MEMBERS);
    }
    until("all groups", TIMEOUT, || (all.stable(MEMBERS).len() == groups).then_some(()));
    println!("{groups} groups of {MEMBERS} members are stable after {:.1} s", began.elapsed().as_secs_f64());
    let again = all.stable(MEMBERS).values().filter(|generation| **generation > 1).count();
    println!("{again} of them needed more than one generation");
    // A coordinator change during a join causes an extra rebalance. Many of those mean that overloaded nodes declared
    // each other dead.
    assert!(again * GROUPS_PER_REPEATED <= groups, "{again} of {groups} groups did not stay with their coordinators");

    let used: Vec<Duration> = cluster.nodes.iter().map(Node::processor_time).collect();
    thread::sleep(idle);
    for ((node, before), used) in cluster.nodes.iter().zip(before).zip(used) {
        let percent = (node.processor_time() - used).as_secs_f64() / idle.as_secs_f64() * 100.0;
        let more = node.memory_bytes().saturating_sub(before) >> 20;
        println!(
            "node {}: {percent:.1} % of a processor for heartbeats, {more} MiB more memory than without groups",
            node.id
        );
    }

    for crowd in 1..=2 {
        let began = Instant::now();
        all.join(&runtime, &cluster, "crowd", CROWD);
        let generation = until("a crowd", TIMEOUT, || all.stable(crowd * CROWD).get("crowd").copied());
        println!(
            "{CROWD} members joined at once: stable after {:.1} s, in generation {generation}",
            began.elapsed().as_secs_f64()
        );
        assert!(generation <= 2 * crowd as i32, "members that join together share rebalances");
    }
    runtime.shutdown_background();
    cluster.assert_all_running();
}

/// The generation of each member's last assignment, by group and member index.
#[derive(Clone, Debug, Default)]
struct Groups(Arc<Mutex<BTreeMap<String, Vec<i32>>>>);

impl Groups {
    fn join(&self, runtime: &Runtime, cluster: &Cluster, group: &str, members: usize) {
        let mut groups = self.0.lock().expect("no thread panics");
        let known = groups.entry(group.to_owned()).or_default();
        for _ in 0..members {
            let number = known.len();
            known.push(-1);
            let (groups, group, bootstrap) = (self.clone(), group.to_owned(), cluster.nodes[0].address.clone());
            runtime.spawn(async move {
                let on_generation = |generation| {
                    groups.0.lock().expect("no thread panics").get_mut(&group).expect("the group is tracked")[number] =
                        generation;
                };
                run_member(&bootstrap, &group, on_generation)
                    .await
                    .unwrap_or_else(|error| panic!("a member of {group}: {error}"));
            });
        }
    }

    /// The groups in which exactly `members` members share a generation, with that generation.
    fn stable(&self, members: usize) -> BTreeMap<String, i32> {
        let groups = self.0.lock().expect("no thread panics");
        let is_stable = |generations: &Vec<i32>| {
            generations.len() == members && generations[0] > 0 && generations.iter().all(|it| *it == generations[0])
        };
        let stable = groups.iter().filter(|(_, generations)| is_stable(generations));
        stable.map(|(group, generations)| (group.clone(), generations[0])).collect()
    }
}

struct Connection {
    stream: TcpStream,
    correlation: i32,
}

impl Connection {
    async fn open(address: &str) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, correlation: 0 })
    }

    async fn call<M: RequestMessage>(&mut self, request: &M, version: i16) -> io::Result<M::Response> {
        self.correlation += 1;
        let frame = request_frame(request, version, self.correlation, None).map_err(io::Error::other)?;
        self.stream.write_all(&frame.concat()).await?;
        let length = usize::try_from(self.stream.read_i32().await?).map_err(io::Error::other)?;
        let mut frame = vec![0; length];
        self.stream.read_exact(&mut frame).await?;
        let mut reader = Reader::new(Bytes::from(frame));
        ResponseHeader::decode(&mut reader, M::API.key, version).map_err(io::Error::other)?;
        M::Response::decode(&mut reader, version).map_err(io::Error::other)
    }
}

/// Connects to the group's current coordinator, which may move under load.
async fn coordinator(bootstrap: &str, group: &Str) -> io::Result<Connection> {
    let request = FindCoordinatorRequest { coordinator_keys: vec![group.clone()], ..Default::default() };
    loop {
        let found = Connection::open(bootstrap).await?.call(&request, 4).await?;
        let found = found.coordinators.first().ok_or_else(|| io::Error::other("the answer names no group"))?;
        match found.error_code {
            ErrorCode::None => return Connection::open(&format!("{}:{}", found.host, found.port)).await,
            ErrorCode::CoordinatorNotAvailable => tokio::time::sleep(Duration::from_millis(100)).await,
            error => return Err(io::Error::other(format!("FindCoordinator: {error}"))),
        }
    }
}

/// Runs a member: joins, sends heartbeats, and rejoins at each rebalance.
async fn run_member(bootstrap: &str, group: &str, on_generation: impl Fn(i32)) -> io::Result<()> {
    let name = Str::from(group);
    let mut connection = coordinator(bootstrap, &name).await?;
    let mut member_id = Str::default();
    loop {
        let request = JoinGroupRequest {
            group_id: name.clone(),
            session_timeout_ms: SESSION_MS,
            rebalance_timeout_ms: SESSION_MS,
            member_id: member_id.clone(),
            protocol_type: Str::from_static("crowd"),
            protocols: vec![JoinGroupRequestProtocol { name: Str::from_static("nothing"), metadata: Bytes::new() }],
            ..Default::default()
        };
        let joined = connection.call(&request, 9).await?;
        member_id = joined.member_id.detached();
        match joined.error_code {
            // The new coordinator does not know the pending member id that the old one issued, so request a new id.
            ErrorCode::UnknownMemberId => {
                member_id = Str::default();
                continue;
            }
            ErrorCode::None => {}
            ErrorCode::MemberIdRequired | ErrorCode::RebalanceInProgress => continue,
            ErrorCode::NotCoordinator => {
                connection = coordinator(bootstrap, &name).await?;
                continue;
            }
            error => return Err(io::Error::other(format!("JoinGroup: {error}"))),
        }
        let assign = |member_id| SyncGroupRequestAssignment { member_id, assignment: Bytes::from_static(b"nothing") };
        let request = SyncGroupRequest {
            group_id: name.clone(),
            generation_id: joined.generation_id,
            member_id: member_id.clone(),
            assignments: joined.members.into_iter().map(|member| assign(member.member_id)).collect(),
            ..Default::default()
        };
        match connection.call(&request, 5).await?.error_code {
            ErrorCode::None => on_generation(joined.generation_id),
            ErrorCode::RebalanceInProgress => continue,
            ErrorCode::NotCoordinator => {
                connection = coordinator(bootstrap, &name).await?;
                continue;
            }
            error => return Err(io::Error::other(format!("SyncGroup: {error}"))),
        }
        loop {
            tokio::time::sleep(HEARTBEAT).await;
            let request = HeartbeatRequest {
                group_id: name.clone(),
                generation_id: joined.generation_id,
                member_id: member_id.clone(),
                ..Default::default()
            };
            match connection.call(&request, 4).await?.error_code {
                ErrorCode::None => {}
                ErrorCode::RebalanceInProgress => break,
                // The new coordinator knows all members, so there is no need to rejoin.
                ErrorCode::NotCoordinator => connection = coordinator(bootstrap, &name).await?,
                error => return Err(io::Error::other(format!("Heartbeat: {error}"))),
            }
        }
    }
}
