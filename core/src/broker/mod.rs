//! One running node: its replicas, its peers, its WAL, and the requests that wait for them.
//!
//! Owns what connects the layers below and decides as little as possible itself: groups decide what is committed,
//! state machines what it means. [`crate::api`] asks it on behalf of clients; [`crate::shard`] feeds it and hands its
//! events back to waiting requests.
//!
//! Invariant: everything a group wants written is appended to the WAL in the order the group asked for it, and a group
//! hears of durability only from the WAL's own report. Groups are visited in the order of their ids.

mod append;
mod apply;
mod backpressure;
mod balancing;
pub mod broker_config;
mod campaigns;
mod checkpoint;
mod closed_links;
mod cluster_formation;
mod cluster_nodes;
mod coalesced_reads;
mod controller;
pub mod controller_client;
mod coordinators;
mod decompression_budget;
mod divergence;
mod early_votes;
mod event;
mod feature_level;
pub(crate) mod fetch_sessions;
mod follower_fetch;
mod full_disks;
pub mod health;
mod inspect;
mod leadership;
mod liveness;
pub mod logs;
mod lost_majority;
mod machine;
mod membership;
mod metrics;
mod new_partitions;
mod outbox;
mod peer_messages;
mod preferred_leader;
mod previous_incarnation;
mod producer_expiry;
mod proposals;
mod quarantine;
mod quorum_loss_recovery;
mod raft;
mod repair;
mod replica;
mod replica_assignment;
mod replica_creation;
mod replica_lifecycle;
mod response_budget;
mod schedule;
pub(crate) mod security;
mod shutdown;
mod storage;
mod stranded_consumers;
mod topics;
mod traffic_meter;
mod transactions;
mod transfer;
mod unsupported_requests;
mod views;
mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(crate) use append::Produced;
pub use append::Refusal;
pub(crate) use balancing::{MoveStatus, NodeStatus};
use bytes::Bytes;
pub(crate) use checkpoint::{CheckpointStart, Kept};
pub(crate) use controller_client::read_index::Quorum;
pub use event::Event;
pub(crate) use follower_fetch::{Position, Route};
pub use inspect::{Depth, GroupInspection, Inspection, LoadInspection, Outstanding, PlacementCounts};
pub use logs::{RepairCounts, ScrubCounts};
pub(crate) use machine::{ApplyFailure, Machine, Partition, State, entry_of};
pub(crate) use quarantine::{Hold, Met, Transferred};
pub use quorum_loss_recovery::{NotRebuilt, Rebuilt};
pub(crate) use quorum_loss_recovery::{QuorumLossRecovery, RecoveryOrder, RecoveryStep};
pub(crate) use replica::Replica;
pub(crate) use response_budget::Room;
use slog::{Logger, error, info, warn};
pub use transactions::AwaitedMarker;
pub use views::{Leader, View};

use self::{
    backpressure::Backpressure,
    balancing::Balancing,
    campaigns::Campaigns,
    checkpoint::Checkpoints,
    closed_links::ClosedLinks,
    controller::Controller,
    controller_client::{
        ControllerClient,
        addresses::{AddressBook, Addresses},
        joining::Joining,
    },
    decompression_budget::DecompressionBudget,
    divergence::Divergences,
    early_votes::EarlyVotes,
    fetch_sessions::FetchSessions,
    follower_fetch::FollowerFetch,
    full_disks::FullDisks,
    liveness::Liveness,
    logs::{LogWriter, PartitionLogs},
    lost_majority::LostMajority,
    new_partitions::NewPartitions,
    outbox::Outbox,
    previous_incarnation::Leftovers,
    producer_expiry::ProducerExpiry,
    proposals::ProposedBytes,
    quarantine::Quarantines,
    repair::Repairs,
    replica_creation::Creations,
    response_budget::ResponseBudget,
    schedule::Schedule,
    security::Security,
    shutdown::Shutdown,
    transactions::Transactions,
    transfer::Transfers,
    unsupported_requests::UnsupportedRequests,
    waits::Waits,
};
use crate::{
    config::NodeConfig,
    coordinator::runtime::Runtime,
    ids::{ClusterId, ConnectionId, FeatureLevel, GroupId, OperationId, ReplicaId, RequestId, Uuid, WriteNumber},
    io::{DiskError, DiskOutput, Effects, Exit, FileName, Input, Notice, OperationIds, Urgency},
    log::{
        identity::{Identity, IdentityKeeper},
        record::WalEvent,
        wal::Wal,
    },
    metadata::{MetadataImage, Registration, commands::RegisterNode, formation::Formation, leaders::Leaders},
    replication::{
        group::GroupOutput,
        peer,
        peer::{PeerEvent, Peers},
    },
    rng::Stream,
    session::{Client, CloseReason, Crowd, UnsentBytes},
    time::{Monotonic, Now, Wall, earliest},
};

/// What start-up leaves for a running node.
pub(crate) struct Start {
    pub(crate) config: NodeConfig,
    pub(crate) logger: Logger,
    pub(crate) keeper: IdentityKeeper,
    pub(crate) wal: Wal,
    pub(crate) recovered: WriteNumber,
    pub(crate) replicas: BTreeMap<GroupId, Replica>,
    /// Replicas that were removed; a crash may have interrupted that.
    pub(crate) destroyed: BTreeSet<(GroupId, ReplicaId)>,
    pub(crate) writer: LogWriter,
    pub(crate) checkpoints: CheckpointStart,
    pub(crate) ids: OperationIds,
}

/// See the module head.
pub struct Broker {
    /// In force: `static_config` with the values that clients have set.
    pub config: NodeConfig,
    static_config: NodeConfig,
    pub(crate) fetch_sessions: FetchSessions,
    pub(crate) security: Security,
    logger: Logger,
    identity: Identity,
    ids: OperationIds,
    wal: Wal,
    wal_events: Vec<WalEvent>,
    checkpoints: Checkpoints,
    peers: Peers,
    peer_events: Vec<PeerEvent>,
    replicas: BTreeMap<GroupId, Replica>,
    schedule: Schedule,
    group_output: GroupOutput,
    early_votes: EarlyVotes,
    backpressure: Backpressure,
    waits: Waits,
    logs: PartitionLogs,
    last_read_token: u64,
    creations: Creations,
    leftovers: Leftovers,
    outbox: Outbox,
    full_disks: FullDisks,
    image: MetadataImage,
    image_moved: bool,
    joining: Joining,
    keeper: IdentityKeeper,
    leaders: Leaders,
    new_partitions: NewPartitions,
    liveness: Liveness,
    readiness: health::Readiness,
    lost_majority: LostMajority,
    campaigns: Campaigns,
    controller: Controller,
    balancing: Balancing,
    traffic_meter: traffic_meter::TrafficMeter,
    pub(crate) controller_client: ControllerClient,
    coordinators: Runtime,
    transactions: Transactions,
    follower_fetch: FollowerFetch,
    transfers: Transfers,
    repairs: Repairs,
    quarantines: Quarantines,
    divergences: Divergences,
    producer_expiry: ProducerExpiry,
    /// The end of the last turn brought something that was wanted earlier in it.
    needs_another_turn: bool,
    shutdown: Shutdown,
    unsupported_requests: UnsupportedRequests,
    closed_links: ClosedLinks,
    mint: Stream,
    response_budget: ResponseBudget,
    /// See [`Broker::add_work`].
    work: Duration,
    proposed_bytes: ProposedBytes,
    decompression: DecompressionBudget,
    notices: Vec<Notice>,
    /// Why this node ends as soon as its next start can know.
    distrusted: Option<Exit>,
    exit: Option<Exit>,
}

impl Broker {
    /// # Errors
    ///
    /// [`Exit::Damaged`] if the record of the cluster's formation cannot be read.
    pub(crate) fn new(now: Now, start: Start) -> Result<Self, Exit> {
        let Start { config, logger, mut keeper, wal, recovered, replicas, destroyed, writer, checkpoints, ids } = start;
        let identity = keeper.identity().expect("a start ends with its identity durable").clone();
        let address = config.peers.iter().find(|peer| peer.node == config.node).map_or("", |peer| &peer.address);
        let own = peer::Identity {
            node: config.node,
            boot: identity.boot,
            directory: identity.directory,
            cluster: identity.cluster,
            newest_level: config.newest_level,
            configuration: crate::metadata::formation::configuration_hash(&config),
            address: address.to_owned(),
            advertised: config.advertised.clone(),
            rack: config.rack.clone(),
        };
        let resources = config.resources;
        let backpressure = Backpressure::new(now.monotonic, wal.is_full());
        let registration = Registration {
            levels: FeatureLevel::FIRST..=config.newest_level,
            capacity: config.capacity,
            ..Registration::new(identity.boot, config.advertised.clone(), config.rack.clone(), address)
        };
        let registration = RegisterNode { node: config.node, directory: identity.directory, registration };
        // The metadata on the disk may have users and rules that were revoked meanwhile.
        let has_metadata = replicas.contains_key(&GroupId::METADATA) && !config.requires_login();
        let controller_client = ControllerClient::new(now.monotonic, logger.clone(), registration, has_metadata);
        let gone: BTreeSet<GroupId> = destroyed.iter().map(|(group, _)| *group).collect();
        let removed = gone.into_iter().filter(|group| !replicas.contains_key(group));
        let stream = |purpose| Stream::new(config.seed, config.node, purpose, identity.boot.0);
        let mut peers = Peers::new(own, recovered, stream("peers"));
        let addresses: Addresses = config.peers.iter().map(|peer| (peer.node, peer.address.clone())).collect();
        peers.raise_level(identity.level);
        peers.admit_guests(addresses.clone());
        peers.set_peers(now, &addresses);
        peers.set_seeds(now, &config.join);
        let formation =
            Formation::new(now, &config, &identity, stream("formation")).map_err(|error| Exit::Damaged {
                file: FileName::Identity.path(),
                offset: 0,
                what: format!("the record of the cluster's formation: {error}"),
            })?;
        let mut broker = Self {
            fetch_sessions: FetchSessions::new(&resources, &mut stream("fetch sessions")),
            security: Security::new(&config, identity.boot, logger.clone()),
            joining: Joining::new(logger.clone(), formation, AddressBook::new(&config, &mut keeper)),
            logger,
            ids,
            wal,
            wal_events: Vec::new(),
            checkpoints: Checkpoints::new(now, checkpoints),
            peers,
            peer_events: Vec::new(),
            schedule: Schedule::new(now.monotonic, replicas.keys().copied()),
            group_output: GroupOutput::default(),
            early_votes: EarlyVotes::default(),
            backpressure,
            waits: Waits::default(),
            logs: PartitionLogs::new(now.monotonic, &config, &replicas, writer, removed, stream("compaction")),
            last_read_token: 0,
            creations: Creations::new(destroyed),
            leftovers: Leftovers::default(),
            outbox: Outbox::default(),
            full_disks: FullDisks::default(),
            image: MetadataImage::empty(),
            image_moved: true,
            keeper,
            leaders: Leaders::new(config.node),
            new_partitions: NewPartitions::default(),
            liveness: Liveness::default(),
            readiness: health::Readiness::default(),
            lost_majority: LostMajority::default(),
            campaigns: Campaigns::new(stream("campaign")),
            controller: Controller::default(),
            balancing: Balancing::default(),
            traffic_meter: traffic_meter::TrafficMeter::default(),
            controller_client,
            coordinators: Runtime::default(),
            transactions: Transactions::new(
                config.node,
                crate::codec::hash(&identity.directory.0.0) ^ stream("transactions").next_u64(),
            ),
            follower_fetch: FollowerFetch::default(),
            transfers: Transfers::default(),
            repairs: Repairs::default(),
            quarantines: Quarantines::default(),
            divergences: Divergences::default(),
            producer_expiry: ProducerExpiry::new(now.monotonic, config.producer_id_expiration_check),
            needs_another_turn: false,
            shutdown: Shutdown::default(),
            unsupported_requests: UnsupportedRequests::default(),
            closed_links: ClosedLinks::default(),
            mint: stream("mint"),
            response_budget: ResponseBudget::new(&resources),
            work: Duration::ZERO,
            proposed_bytes: ProposedBytes::default(),
            decompression: DecompressionBudget::default(),
            notices: vec![Notice::Recovered],
            distrusted: None,
            exit: None,
            replicas,
            identity,
            static_config: config.clone(),
            config,
        };
        broker.transfers.moves.configure(&broker.config);
        broker.start_repairs();
        broker.take_up_holds(now);
        broker.start_campaigns(now);
        broker.join_metadata(now);
        Ok(broker)
    }

    /// Takes every input but those about clients, and says whether anything may follow from it.
    pub(crate) fn handle(&mut self, now: Now, input: Input) -> Urgency {
        if let Input::LinkFrame { frame, .. } = &input {
            self.logs.watch_frame(frame);
        }
        if let Some(urgency) = self.peers.handle(now, &input) {
            return urgency;
        }
        match input {
            Input::Disk { operation, result } => {
                let awaits_sync = result.is_ok() && self.wal.awaits_sync_of(operation);
                if let Err(exit) = self.disk(now, operation, result) {
                    self.exit.get_or_insert(exit);
                } else if awaits_sync && self.wal_events.is_empty() {
                    return Urgency::CanWait;
                }
            }
            Input::JobDone { job, output } => self.with_logs(|logs, host| logs.job_done(host, now, job, output)),
            Input::Shutdown => self.begin_shutdown(now),
            Input::DiskSpace(space) => {
                self.balancing.set_disk(space);
                return Urgency::CanWait;
            }
            Input::Verified { request, result } => {
                self.security.verifications.ended();
                self.waits.notify(request, Event::Verified { result });
            }
            Input::ClientConnected { .. }
            | Input::ClientFrame { .. }
            | Input::ClientCredit { .. }
            | Input::ClientWritten { .. }
            | Input::ClientClosed { .. }
            | Input::LinkUp { .. }
            | Input::LinkAccepted { .. }
            | Input::LinkFrame { .. }
            | Input::LinkWritten { .. }
            | Input::LinkDown { .. } => unreachable!("sessions and peers take their own inputs"),
        }
        Urgency::Now
    }

    fn disk(&mut self, now: Now, operation: OperationId, result: Result<DiskOutput, DiskError>) -> Result<(), Exit> {
        if self.wal.handle(now, operation, &result, &mut self.wal_events)? {
            return Ok(());
        }
        if self.keeper.handle(operation, &result)?
            || self.finish_leftover_removal(operation, &result)?
            || self.finish_checkpoint_operation(operation, &result)?
            || self.quarantines.handle(operation, &result)
            || self.divergences.handle(now.monotonic, operation, &result)?
        {
            return Ok(());
        }
        self.with_logs(|logs, host| logs.handle(host, now, operation, result))
    }

    /// The owner of the failed operation would take it for done, so nothing is polled any more.
    fn has_disk_failed(&self) -> bool {
        matches!(self.exit, Some(Exit::DiskFailed { .. }))
    }

    /// Does everything that the inputs since the last call made possible. May be called again in a turn, after events
    /// were handed out.
    pub(crate) fn advance(&mut self, now: Now, effects: &mut Effects) {
        if self.distrusted.is_some() || self.has_disk_failed() {
            return;
        }
        self.tick_if_due(now);
        self.create_replicas(now);
        self.with_logs(|logs, host| logs.check_retention(host, now));
        self.expire_producers(now);
        self.outbox.poll(now, &mut self.peers);
        loop {
            self.peers.poll(now, self.wal.queued_bytes(), effects, &mut self.peer_events);
            self.take_peer_events(now);
            self.take_wal_events(now);
            self.step_down_without_majority(now);
            self.campaign_where_due(now);
            self.advance_transactions(now);
            self.advance_coordinators(now);
            self.advance_groups(now);
            self.advance_quarantines(effects);
            self.advance_divergences(now, effects);
            self.advance_repairs(now);
            self.advance_transfers(now);
            self.with_logs(|logs, host| logs.poll(host, now));
            self.advance_metadata(now, effects);
            self.advance_barrier(now);
            if self.distrusted.is_some() {
                return;
            }
            let has_events = !self.peer_events.is_empty() || !self.wal_events.is_empty();
            if !self.schedule.has_marked() && !has_events && !self.transactions.has_work() {
                break;
            }
        }
        self.waits.poll(now.monotonic);
    }

    /// Ends a turn: what was gathered leaves.
    pub(crate) fn finish(&mut self, now: Now, effects: &mut Effects) {
        if !self.ends_distrusted(effects) && !self.has_disk_failed() {
            self.finish_turn(now, effects);
        }
        effects.notices.append(&mut self.notices);
        if let Some(exit) = &self.exit {
            match exit {
                Exit::Stopped => info!(self.logger, "stopped"),
                Exit::Restart(why) => warn!(self.logger, "the node starts again"; "reason" => why),
                Exit::DiskFailed { .. } | Exit::Damaged { .. } | Exit::Refused(_) => {
                    error!(self.logger, "the node ends"; "reason" => %exit);
                }
            }
            effects.exit = Some(exit.clone());
        }
    }

    fn finish_turn(&mut self, now: Now, effects: &mut Effects) {
        let (has_creations, has_batches) = (self.creations.end_turn(), self.decompression.end_turn());
        self.needs_another_turn = has_creations || has_batches;
        // A checkpoint waits for logs that are being written, and goes on in the turn in which the last of them is done.
        self.with_logs(|logs, host| logs.settle_logs(host, now, effects));
        if self.is_level_durable() {
            self.advance_checkpoint(now, effects);
            self.with_logs(|logs, host| logs.record_trims(host));
            // Once per turn, when everything that the turn appends is there: it shares one write and one sync.
            self.wal.poll(now, effects, &mut self.ids, &mut self.wal_events);
        }
        self.take_wal_events(now);
        self.write_behind(now, effects);
        self.keeper.poll(effects, &mut self.ids);
        self.security.finish_turn(now, effects);
        self.advance_shutdown(now);
        self.tell_full_disk(now);
        self.flush_transaction_messages(now);
        self.flush_follower_reports(now);
        self.peers.set_durable(self.wal.durable());
        self.peers.poll(now, self.wal.queued_bytes(), effects, &mut self.peer_events);
    }

    pub(crate) fn next_event(&mut self) -> Option<(RequestId, Event)> {
        self.waits.next_event()
    }

    /// The request is answered, or its connection is gone: nobody wants its events any more.
    pub(crate) fn forget(&mut self, request: RequestId) {
        self.waits.forget(request);
        self.response_budget.remove(request);
        self.controller_client.forget(request);
        self.coordinators.forget(request);
        self.security.forget(request);
    }

    /// The request goes on, and gets none of the events that it has waited for so far, not even one of this turn.
    pub(crate) fn stop_waiting(&mut self, request: RequestId) {
        self.forget(request);
        self.waits.discard_events(request);
    }

    /// A connection was closed by us.
    pub(crate) fn client_closed(&mut self, connection: ConnectionId, reason: CloseReason) {
        if matches!(reason, CloseReason::NotServing | CloseReason::NotLoggedIn) {
            // Clients come back until somebody serves them, and the audit log has the failed logins.
            return;
        }
        if let CloseReason::UnsupportedRequest { key, version, from } = reason
            && self.unsupported_requests.warn(&self.logger, key, version, from)
        {
            return;
        }
        info!(self.logger, "a client's connection is closed"; "connection" => connection.0, "reason" => %reason);
    }

    /// Connections were closed because there are too many.
    pub(crate) fn clients_crowded(&self, crowd: &Crowd) {
        warn!(self.logger, "clients have too many connections: some were closed"; "closed" => crowd.closed,
            "connections" => crowd.connections, "most_from" => %crowd.address, "from_there" => crowd.of_address,
            "max_connections" => self.config.resources.connections,
            "max_connections_per_address" => self.config.connections_per_address.get());
    }

    /// Its connection is gone before it was answered.
    pub(crate) fn abandon(&mut self, request: RequestId) {
        self.forget(request);
        self.withdraw_if_crowded(request);
    }

    /// Wakes the requests whose answers have room now.
    pub(crate) fn wake_starved(&mut self, unsent: &UnsentBytes) {
        let read_bytes = self.logs.reads().fetch_bytes();
        for request in self.response_budget.take_starved(read_bytes, |user| unsent.counted_for(user)) {
            self.waits.notify(request, Event::Woken);
        }
    }

    /// A request of this client starts or goes on.
    pub(crate) fn serve(&mut self, client: &Client, unsent: &UnsentBytes) {
        let user = client.user_id();
        self.response_budget.serve(user, unsent.counted_for(user));
    }

    /// The request that is being handled takes about so much of the thread.
    pub(crate) fn add_work(&mut self, time: Duration) {
        self.work += time;
    }

    pub(crate) fn take_work(&mut self) -> Duration {
        std::mem::take(&mut self.work)
    }

    /// Whether the fetch that is being handled may wait, with so many partitions.
    pub(crate) fn may_fetch_wait(&mut self, request: RequestId, partitions: usize) -> bool {
        self.response_budget.may_wait(request, partitions)
    }

    /// The request waits for the disk, and its answer will hold so much.
    pub(crate) fn expect_response(&mut self, request: RequestId, held_bytes: usize) {
        self.response_budget.expect(request, held_bytes);
    }

    /// Whether a request waits for room for its answer.
    pub(crate) fn has_starved_responses(&self) -> bool {
        self.response_budget.has_starved()
    }

    /// What an answer may have now.
    pub(crate) fn response_room(&self) -> Room {
        self.response_budget.room(self.logs.reads().fetch_bytes())
    }

    /// A part of the answer is there, and waits for others.
    pub(crate) fn keep_part(&mut self, request: RequestId, held_bytes: usize) {
        self.response_budget.keep(request, held_bytes);
    }

    /// The request is woken when there is room for its answer.
    pub(crate) fn wait_for_room(&mut self, request: RequestId) {
        self.response_budget.starve(request);
    }

    /// Batches may be slices of this frame from now on.
    pub(crate) fn watch_frame(&mut self, frame: &Bytes) {
        self.logs.watch_frame(frame);
    }

    pub(crate) fn set_deadline(&mut self, request: RequestId, at: Monotonic) {
        self.waits.set_deadline(request, at);
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        if self.distrusted.is_some() {
            // Only the write of the identity is awaited.
            return None;
        }
        let fixed = [Some(self.schedule.next_deadline()), self.peers.next_deadline(), self.waits.next_deadline()];
        let disk = earliest(self.wal.next_deadline(), self.checkpoint_deadline()).filter(|_| self.is_level_durable());
        let rest = [
            self.controller_client.next_deadline(),
            self.campaigns.next_deadline(),
            self.lost_majority.next_deadline(),
            self.joining.next_deadline(),
            self.logs.next_deadline(),
            disk,
        ];
        let rest = rest.into_iter().chain([
            self.transfers.next_deadline(),
            self.repair_deadline(),
            self.coordinators.next_deadline(),
            self.transactions.next_deadline(),
            self.producer_expiry.next_deadline(),
        ]);
        let earliest_of = fixed.into_iter().chain(rest).fold(None, earliest);
        // What is left over from this turn is done in the next one, at once.
        let idle = !self.needs_another_turn && self.peer_events.is_empty();
        if idle { earliest_of } else { Some(Monotonic(0)) }
    }

    /// Whether requests may be started: not before the first checkpoint of a start, nor before this node knows of the
    /// topics that there are.
    pub(crate) fn takes_requests(&self) -> bool {
        self.distrusted.is_none() && self.checkpoints.has_begun() && self.controller_client.may_serve_metadata()
    }

    /// 128 random bits, for ids that must never repeat.
    pub(crate) fn random_uuid(&mut self) -> Uuid {
        Uuid(self.mint.bytes16())
    }

    pub fn image(&self) -> &MetadataImage {
        &self.image
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.identity.cluster
    }

    /// The time that entries are stamped with, as far as it can be known.
    pub(crate) fn wall(&self, now: Now) -> Wall {
        if planted!(OwnClockStamps) {
            return self.peers.agreed_wall(now).unwrap_or(now.wall);
        }
        self.peers.agreed_wall(now).unwrap_or_else(|| self.peers.likely_wall(now))
    }
}
