//! One running node: the order of a turn, and the routing of inputs and events between the owners of its state.
//!
//! An *owner* is a component with private state. It may call only the lower owners that it gets as arguments (see
//! DESIGN.md). It reaches a higher one by returning a result or an event, which the broker routes at once.
//! [`crate::api`] borrows owners on behalf of clients; [`crate::shard`] feeds the broker and resumes waiting requests.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kauri_protocol::ErrorCode;
use slog::{Logger, error, info, warn};

use crate::{
    cluster::{Action, Cluster, Forwarded},
    command::{Entry, WaiterToken},
    config::NodeConfig,
    controller::Controller,
    coordinators::Coordinators,
    cuts::Cuts,
    ids::{GroupId, NodeId, OperationId, ReplicaId, RequestId, Waiter, WriteNumber},
    io::{DiskResult, Effects, Exit, Input, Issuer, OperationIds, Urgency},
    leadership::Leadership,
    limits,
    log::{identity::IdentityKeeper, wal::Wal},
    metadata::{MetadataImage, count_hosts},
    metrics::Traffic,
    network::{Decoded, Network, PeerMessage},
    process::Process,
    repair::Repair,
    replicas::{Applied, ApplyFailure, PoisonEntry, ProposalOrigin, Replica, Replicas},
    replication::{
        group::{GroupOutput, ReadToken, Role, RoleChange},
        peer::{PeerEvent, Rejection},
    },
    requests::{Clients, Decompression, FetchSessions, FollowerFetch, ResponseBudget, Security},
    rng::Rng,
    share_groups::{Lookup, ShareGroups},
    storage::{self, CheckpointStart, LogWriter, Storage, StorageEvent, TimeQuery},
    time::{Monotonic, Now, earliest},
    waits::{Event, Waits},
};

/// The state that start-up hands to the running node.
pub(crate) struct Start {
    pub(crate) config: NodeConfig,
    pub(crate) logger: Logger,
    pub(crate) keeper: IdentityKeeper,
    pub(crate) wal: Wal,
    pub(crate) recovered: WriteNumber,
    pub(crate) replicas: BTreeMap<GroupId, Replica>,
    /// Removed replicas, whose file deletion a crash may have interrupted.
    pub(crate) destroyed: BTreeSet<(GroupId, ReplicaId)>,
    pub(crate) writer: LogWriter,
    pub(crate) checkpoints: CheckpointStart,
    pub(crate) ids: OperationIds,
}

/// The node's components, lowest layer first. The public ones have methods for tests/simulated/cluster.
pub struct Broker {
    /// The effective configuration: `static_config` with the dynamic overrides.
    pub config: NodeConfig,
    pub(crate) static_config: NodeConfig,
    pub(crate) logger: Logger,
    pub(crate) ids: OperationIds,
    pub(crate) waits: Waits,
    pub(crate) network: Network,
    pub(crate) process: Process,
    pub replicas: Replicas,
    pub storage: Storage,
    pub cluster: Cluster,
    pub(crate) leadership: Leadership,
    pub(crate) controller: Controller,
    pub(crate) coordinators: Coordinators,
    pub(crate) share_groups: ShareGroups,
    pub(crate) cuts: Cuts,
    pub repair: Repair,
    pub(crate) clients: Clients,
    pub(crate) security: Security,
    pub(crate) fetch_sessions: FetchSessions,
    pub(crate) follower_fetch: FollowerFetch,
    pub(crate) response_budget: ResponseBudget,
    pub(crate) traffic: Traffic,
    pub(crate) decompression: Decompression,
    /// Buffers that are empty between turns.
    group_output: GroupOutput,
    peer_events: Vec<PeerEvent>,
    /// The last turn left work that must continue at once.
    needs_another_turn: bool,
}

/// The interval of the periodic tasks, in ticks.
const PERIODIC_TASK_TICKS: u64 = 5;

const _: () = assert!(limits::HEARTBEAT_TICKS as u64 > PERIODIC_TASK_TICKS);

/// Borrows a component's `Host` from the broker. Each row lists everything that the component can access.
macro_rules! host {
    ($broker:ident, cluster) => {
        host!($broker, cluster reads [config] calls [ids, waits, network, process, replicas])
    };
    ($broker:ident, leadership) => {
        host!($broker, leadership reads [config, logger] calls [network, process, replicas, storage, cluster])
    };
    ($broker:ident, controller) => {
        host!($broker, controller reads [config, logger, storage] calls [network, replicas, cluster])
    };
    ($broker:ident, coordinators) => {
        host!($broker, coordinators reads [config, logger, network] calls [waits, replicas, cluster])
    };
    ($broker:ident, share_groups) => {
        host!($broker, share_groups reads [config, logger, network, cluster] calls [waits, replicas])
    };
    ($broker:ident, cuts) => {
        host!($broker, cuts reads [config, logger, storage] calls [replicas])
    };
    ($broker:ident, repair) => {
        host!($broker, repair reads [config, logger] calls [ids, waits, network, process, replicas, storage, cluster])
    };
    ($broker:ident, $owner:ident reads [$($read:ident),*] calls [$($called:ident),*]) => {
        &mut $crate::$owner::Host { $($read: &$broker.$read,)* $($called: &mut $broker.$called,)* }
    };
}
pub(crate) use host;

impl Broker {
    /// # Errors
    ///
    /// [`Exit::Damaged`] if the record of the cluster's formation cannot be read.
    pub(crate) fn new(now: Now, start: Start) -> Result<Self, Exit> {
        let Start { config, logger, keeper, wal, recovered, replicas, destroyed, writer, checkpoints, ids } = start;
        let identity = keeper.identity().expect("the identity file is durable after start-up").clone();
        let boot = identity.boot;
        let stream = |purpose| Rng::new(config.seed, config.node, purpose, boot.0);
        let incarnation = crate::codec::hash(&identity.directory.0.0) ^ stream("transactions").next_u64();
        let network = Network::new(now, &config, &identity, recovered, stream("peers"));
        let mut process = Process::new(logger.clone(), identity, keeper, stream("mint"));
        let replicas = Replicas::new(now, (&config, logger.clone()), replicas, destroyed, wal, stream("campaign"));
        let mut broker = Self {
            waits: Waits::default(),
            storage: Storage::new(
                now.monotonic,
                &config,
                &logger,
                &replicas,
                writer,
                checkpoints,
                (stream("compaction"), stream("tier")),
            ),
            cluster: Cluster::new(now, &config, logger.clone(), &mut process, &replicas, stream("formation"))?,
            leadership: Leadership::default(),
            traffic: Traffic::default(),
            controller: Controller::default(),
            coordinators: Coordinators::new(now, &config, incarnation),
            share_groups: ShareGroups::new(config.node, incarnation),
            cuts: Cuts::default(),
            repair: Repair::default(),
            clients: Clients::default(),
            security: Security::new(&config, boot, logger.clone()),
            fetch_sessions: FetchSessions::new(&config.resources, &mut stream("fetch sessions")),
            follower_fetch: FollowerFetch::default(),
            response_budget: ResponseBudget::new(&config.resources),
            decompression: Decompression::default(),
            group_output: GroupOutput::default(),
            peer_events: Vec::new(),
            needs_another_turn: false,
            static_config: config.clone(),
            config,
            logger,
            ids,
            network,
            process,
            replicas,
        };
        broker.repair.start_entry_repairs(host!(broker, repair));
        broker.repair.resume_quarantines(host!(broker, repair));
        broker.stop_replicas(now);
        broker.replicas.start_campaigns(&broker.network, &broker.process, now);
        broker.cluster.join_metadata(host!(broker, cluster), now);
        Ok(broker)
    }

    /// Handles any input except those of client connections. Returns whether a poll is needed now.
    pub(crate) fn handle(&mut self, now: Now, input: Input) -> Urgency {
        if let Input::LinkFrame { frame, .. } = &input {
            self.storage.watch_frame(frame);
        }
        if let Some(urgency) = self.network.peers_mut().handle(now, &input) {
            return urgency;
        }
        match input {
            Input::Disk { operation, result } => match self.disk(now, operation, result) {
                Ok(urgency) => return urgency,
                Err(exit) => self.process.end(exit),
            },
            Input::JobDone { job, output } => {
                self.with_storage(|storage, host| storage.job_done(host, now, job, output));
            }
            Input::Store { operation, result } => {
                self.with_storage(|storage, host| storage.on_store_result(host, now, operation, result));
            }
            Input::Shutdown if self.process.is_stopping() => {}
            Input::Shutdown => {
                self.follower_fetch.stop_serving_as_follower(&self.config, &mut self.waits, &self.network);
                self.leadership.begin_shutdown(host!(self, leadership), now);
            }
            Input::ShardLoad(load) => {
                self.process.set_shard_load(load);
                return Urgency::CanWait;
            }
            Input::DiskSpace(space) => {
                self.storage.set_disk_space(space);
                return Urgency::CanWait;
            }
            Input::Verified { request, result } => {
                self.security.on_verification_ended();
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
            | Input::LinkDown { .. } => unreachable!("client and link inputs are handled before this point"),
        }
        Urgency::Now
    }

    /// Routes the result of a disk operation to its issuer.
    fn disk(&mut self, now: Now, id: OperationId, result: DiskResult) -> Result<Urgency, Exit> {
        match id.issuer {
            Issuer::Wal => return self.replicas.on_wal_result(now, id, &result),
            Issuer::Identity => self.process.keeper_mut().handle(id, &result).map(drop)?,
            Issuer::CheckpointWriter => self.storage.on_checkpoint_result(id, &result)?,
            Issuer::CheckpointScrub => self.storage.on_checkpoint_scrub_read(&self.logger, now, &result),
            Issuer::EntryReads => self.with_storage(|storage, host| storage.on_entry_read(host, id, result))?,
            Issuer::Log(_) => self.storage.on_log_result(&mut self.replicas, id, result)?,
            Issuer::LogRead(reader) => {
                self.with_storage(|storage, host| storage.on_log_read(host, now, reader, id, result))?;
            }
            Issuer::KeptFiles | Issuer::Reserve => {
                self.with_storage(|storage, host| storage.on_kept_files_result(host, now, id, result))?;
            }
            Issuer::Removal => self.storage.on_removal_result(id, result)?,
            Issuer::CheckpointReader | Issuer::Quarantine => self.repair.on_quarantine_read(id, &result),
            Issuer::PreviousFiles => self.repair.finish_leftover_removal(host!(self, repair), &result)?,
            Issuer::DivergedFiles => self.repair.on_diverged_files_result(now, &result)?,
            // Start-up may have abandoned an attempt while one of its reads was in flight.
            Issuer::Recovery => {}
            Issuer::ValidationJob
            | Issuer::CompactionJob
            | Issuer::UploadJob
            | Issuer::ReadBackJob
            | Issuer::Store(_) => {
                unreachable!("jobs and requests to the store have inputs of their own")
            }
        }
        Ok(Urgency::Now)
    }

    /// Does the work that new inputs made possible. May be called again in a turn, after events were delivered.
    pub(crate) fn advance(&mut self, now: Now, effects: &mut Effects) {
        if self.process.is_halted() || self.process.has_disk_failed() {
            return;
        }
        if self.replicas.tick_if_due(&mut self.network, now) {
            self.repair.expire_transfers(host!(self, repair), now.monotonic);
            self.cuts.tick(host!(self, cuts), now.monotonic);
            self.run_periodic_tasks(now);
        }
        self.cuts.poll(&mut self.replicas, now.monotonic);
        self.create_replicas(now);
        self.with_storage(|storage, host| storage.check_retention(host, now));
        self.coordinators.expire_producers(host!(self, coordinators), now);
        self.network.retry_outbox(now);
        loop {
            self.network.poll_events(now, self.replicas.wal().queued_bytes());
            self.route_peer_events(now);
            self.route_wal_events(now);
            self.cluster.step_down_without_majority(&mut self.replicas, now);
            self.replicas.campaign_where_due(&self.network, &self.process, now);
            self.coordinators.advance_transactions(host!(self, coordinators), now);
            for (group, confirmations) in self.share_groups.take_confirmations() {
                self.coordinators.confirm_share_orders(host!(self, coordinators), group, confirmations);
            }
            self.coordinators.poll(host!(self, coordinators), now);
            self.advance_share_groups(now);
            self.advance_groups(now);
            self.repair.advance_quarantines(host!(self, repair), effects);
            if let Some(id) = self.repair.take_diverged(&mut self.process) {
                self.remove_group(id, "it has diverged");
                // Create a new replica if the image places one here. The group id may belong to another partition by
                // now.
                self.replicas.expect_replica(id);
            }
            self.repair.poll(host!(self, repair), now, effects);
            self.with_storage(|storage, host| storage.poll(host, now));
            self.advance_metadata(now, effects);
            self.security.advance_barrier(&mut self.waits, &mut self.network, &self.cluster, now);
            if self.process.is_halted() {
                return;
            }
            let has_calls = self.coordinators.transactions().has_work() || self.share_groups.has_work(now.monotonic);
            if !self.replicas.has_work() && !self.network.has_events() && !has_calls {
                break;
            }
        }
        self.waits.poll(now.monotonic);
    }

    /// Ends a turn and emits its accumulated effects.
    pub(crate) fn finish(&mut self, now: Now, effects: &mut Effects) {
        if !self.process.poll_halt(&mut self.ids, effects) && !self.process.has_disk_failed() {
            self.finish_turn(now, effects);
        }
        self.process.report_to_driver(effects);
    }

    fn finish_turn(&mut self, now: Now, effects: &mut Effects) {
        let (has_creations, has_batches) = (self.replicas.end_turn(), self.decompression.end_turn());
        self.needs_another_turn = has_creations || has_batches;
        // Update the logs first, so that a checkpoint continues in the same turn as its last flush.
        self.with_storage(|storage, host| storage.poll_logs(host, now, effects));
        if self.process.is_level_durable() {
            let sent = self.repair.sent_snapshots();
            self.with_storage(|storage, host| storage.advance_checkpoint(host, now, &sent, effects));
            self.with_storage(|storage, host| storage.record_trims(host));
            // Poll the WAL once, after all appends of the turn, so that they share one write and one sync.
            self.replicas.write_wal(&mut self.ids, now, effects);
        }
        self.route_wal_events(now);
        self.with_storage(|storage, host| storage.issue_reads_and_removals(host, effects));
        self.repair.poll_leftovers(&mut self.ids, effects);
        self.with_storage(|storage, host| storage.write_behind(host, now, effects));
        self.process.save_identity(&mut self.ids, effects);
        self.security.finish_turn(now, effects);
        self.decompression.start_jobs(&self.config.resources, effects);
        self.leadership.advance_shutdown(host!(self, leadership), now);
        self.replicas.broadcast_disk_status(&mut self.network, now);
        self.coordinators.flush_messages(&mut self.network, now);
        self.share_groups.flush_messages(&mut self.network, now);
        self.follower_fetch.flush_reports(&mut self.network, &mut self.replicas, now);
        self.network.peers_mut().set_durable(self.replicas.wal().durable());
        self.network.poll(now, self.replicas.wal().queued_bytes(), effects);
    }

    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        if self.process.is_halted() {
            // The node only waits for the identity file's write before it exits.
            return None;
        }
        let checkpoint = self.storage.checkpoints().next_deadline(&self.config, &self.replicas);
        let disk =
            earliest(self.replicas.wal().next_deadline(), checkpoint).filter(|_| self.process.is_level_durable());
        let owners = [
            self.waits.next_deadline(),
            self.network.next_deadline(),
            self.replicas.next_deadline(),
            self.storage.next_deadline(),
            self.cluster.next_deadline(),
            self.coordinators.next_deadline(),
            self.share_groups.next_deadline(),
            self.cuts.next_deadline(),
            self.repair.next_deadline(&self.replicas, &self.storage),
        ];
        // Leftover work needs another turn at once.
        let idle = !self.needs_another_turn && !self.network.has_events();
        if idle { owners.into_iter().fold(disk, earliest) } else { Some(Monotonic(0)) }
    }

    fn run_periodic_tasks(&mut self, now: Now) {
        if !self.replicas.schedule().ticks().is_multiple_of(PERIODIC_TASK_TICKS) {
            return;
        }
        self.cluster.announce_in_sync(host!(self, cluster), now);
        self.cluster.reveal_partitions(host!(self, cluster), now);
        self.leadership.review_leaders(host!(self, leadership), now);
        self.follower_fetch.transfer_for_stranded(&self.config, &self.network, &mut self.replicas, &self.cluster, now);
        #[cfg(feature = "simulation")]
        self.leadership.move_leaders(&mut self.replicas, now);
        self.repair.watch_histories(host!(self, repair), now);
        self.leadership.reconcile_memberships(host!(self, leadership), now);
        self.replicas.retry_deferred();
        self.leadership.hand_over_for_maintenance(host!(self, leadership));
        self.repair.remove_leftovers_if_refilled(host!(self, repair));
        self.repair.update_needed(host!(self, repair));
        self.cluster.adopt_confirmed_addresses(host!(self, cluster), now);
        self.cluster.watch_nodes(host!(self, cluster), now);
        self.controller.measure_traffic(host!(self, controller), now);
        self.controller.balance(host!(self, controller), now);
        self.storage.adapt_budgets(&self.logger, &self.replicas, now);
        self.replicas.record_commits();
        self.replicas
            .deactivate_hibernating(|id, replica| self.leadership.has_tasks(self.cluster.image(), id, replica));
    }

    fn route_peer_events(&mut self, now: Now) {
        let mut events = std::mem::take(&mut self.peer_events);
        self.network.swap_events(&mut events);
        for event in events.drain(..) {
            match event {
                PeerEvent::Up(node) => {
                    info!(self.logger, "a node can be reached"; "node" => node.0);
                    self.replicas.on_node_up(node);
                    self.cluster.on_node_up(node);
                    self.resend_state(now, node);
                }
                PeerEvent::Down(node) => {
                    info!(self.logger, "a node cannot be reached"; "node" => node.0,
                        "peer_address" => self.network.address_of(node).map(|address| address.escape_debug().to_string()));
                    self.replicas.on_node_down(&self.network, &self.process, now, node);
                    self.cluster.on_node_down(now, node);
                }
                PeerEvent::Unreachable(node) => {
                    self.replicas.unreachable(node);
                    if self.network.is_up(node) {
                        self.resend_state(now, node);
                    }
                    // A call may have been lost with the link; its outcome is unknown.
                    self.cluster.controller_client_mut().on_peer_lost(node);
                }
                PeerEvent::Hello { from, boot: _, cluster: _, hello } => self.cluster.on_hello(from, &hello),
                PeerEvent::Raft { from, envelope, message } => {
                    let is_crowded = self.storage.is_crowded(&self.config, &self.replicas);
                    let has_leader = self.replicas.step(self.cluster.image(), from, envelope, message, is_crowded);
                    if has_leader && self.process.identity().has_previous_files {
                        self.repair.remove_leftovers_of(envelope.group);
                    }
                }
                PeerEvent::Control { from, kind, bytes } => match PeerMessage::of(kind) {
                    Some(kind) => {
                        if let Err(error) = self.route_message(now, from, kind, &bytes) {
                            warn!(self.logger, "malformed message"; "from" => from.0, "kind" => ?kind, "reason" => %error);
                        }
                    }
                    None => warn!(self.logger, "a message of an unknown kind"; "from" => from.0, "kind" => kind.0),
                },
                PeerEvent::Level(level) => {
                    self.process.adopt_level(&self.config, &mut self.network, level);
                }
                PeerEvent::IdInUse { address } => self.cluster.on_id_in_use(host!(self, cluster), &address),
                PeerEvent::Rejected { from, reason, .. } => {
                    if let Rejection::Level(level) = reason {
                        self.process.adopt_level(&self.config, &mut self.network, level);
                    }
                    if let (Some(node), Rejection::ReplacedDirectory(directory)) = (from, &reason) {
                        self.cluster.send_replaced(&mut self.network, now, node, *directory);
                    }
                    if let Rejection::PositionLost { .. } = reason {
                        self.repair.on_acks_lost(host!(self, repair), &reason);
                    }
                    self.network.log_rejection(&self.logger, now, from, &reason);
                }
            }
        }
        self.peer_events = events;
    }

    fn route_message(&mut self, now: Now, from: NodeId, kind: PeerMessage, bytes: &Bytes) -> Decoded {
        use PeerMessage::*;
        match kind {
            Formation => self.cluster.on_formation(host!(self, cluster), now, from, bytes),
            Members => self.cluster.on_members(host!(self, cluster), now, from, bytes),
            Leaders => self.cluster.on_gossip(host!(self, cluster), now, from, bytes)?,
            Replaced => self.cluster.on_replaced(&mut self.process, bytes)?,
            FullDisk => self.replicas.on_disk_status(from, bytes)?,
            ElectPreferred => self.leadership.on_elect_preferred(host!(self, leadership), bytes)?,
            Load => self.controller.on_load(host!(self, controller), from, bytes)?,
            Traffic => self.controller.on_traffic(&self.cluster, from, bytes)?,
            CommandRequest => self.controller.on_command(host!(self, controller), from, bytes)?,
            CommandResponse => self.cluster.on_command_response(host!(self, cluster), now, from, bytes)?,
            ReadIndexRequest => self.controller.on_read_index_request(&mut self.replicas, from, bytes)?,
            ReadIndexResponse => self.cluster.on_read_index_response(now, from, bytes)?,
            ImageVersion => self.security.on_image_version(from, bytes)?,
            SnapshotRequest => self.repair.on_snapshot_request(host!(self, repair), now, from, bytes)?,
            SnapshotResponse => self.repair.on_snapshot_response(host!(self, repair), now, from, bytes)?,
            EntryRequest => self.repair.on_entry_request(host!(self, repair), from, bytes)?,
            EntryResponse => self.repair.on_entry_response(host!(self, repair), from, bytes)?,
            Transactions => self.coordinators.on_messages(from, bytes)?,
            ShareClaims => self.share_groups.on_claim_message(now, from, bytes)?,
            ShareGroups => self.share_groups.on_messages(from, bytes)?,
            FollowerReports => self.follower_fetch.on_reports(&mut self.replicas, now, from, bytes)?,
            CompactedRequest => self.with_storage(|storage, host| storage.on_copy_request(host, now, from, bytes))?,
            CompactedResponse => self.with_storage(|storage, host| storage.on_copy_response(host, now, from, bytes))?,
            SegmentRequest => self.with_storage(|storage, host| storage.on_segment_request(host, from, bytes))?,
            SegmentResponse => {
                self.with_storage(|storage, host| storage.on_segment_response(host, now, from, bytes))?;
            }
            Verification => self.with_storage(|storage, host| storage.on_verification(host, now, from, bytes))?,
            ReadBack => self.with_storage(|storage, host| storage.on_read_back(host, now, from, bytes))?,
            Verdict => {
                self.repair.on_verdict(host!(self, repair), from, bytes)?;
                self.stop_replicas(now);
            }
        }
        Ok(())
    }

    /// Resends all gossiped state to a node that may have missed messages.
    fn resend_state(&mut self, now: Now, node: NodeId) {
        self.cluster.send_all_leaders(&mut self.network, now, node);
        self.cluster.send_members(&mut self.network, now, node);
        self.replicas.send_disk_status(&mut self.network, now, node);
        self.security.request_image_version(&mut self.network, now, node);
        self.controller.report_again(node);
    }

    fn route_wal_events(&mut self, now: Now) {
        let (durable, became_full) = self.replicas.take_wal_events(now);
        // Run another turn, to start a checkpoint that may free WAL files.
        self.needs_another_turn |= became_full;
        if let Some(write) = durable {
            self.repair.finish_switches(host!(self, repair), now, write);
            self.with_storage(|storage, host| storage.finish_trims(host, write));
        }
    }

    fn route_storage_events(&mut self) {
        for event in self.storage.take_events() {
            match event {
                StorageEvent::Read(waiter, outcome) if ShareGroups::awaits_read(waiter) => {
                    self.share_groups.on_read(waiter, outcome);
                }
                StorageEvent::Read(Waiter { request, part }, outcome) => {
                    self.waits.notify(request, Event::Read { part, outcome });
                }
                StorageEvent::Propose(group, command) => {
                    self.replicas.propose_to_partition(&self.network, group, command, ProposalOrigin::Nobody);
                }
                StorageEvent::Loaded(group) => self.waits.wake(group),
                StorageEvent::Call(now, command, None) => self.cluster.controller_client_mut().send(now, command),
                StorageEvent::Call(now, command, Some(waiter)) => {
                    if let Err(error) = self.cluster.controller_client_mut().call(now, command, waiter) {
                        self.waits.notify(waiter.request, Event::Controller { part: waiter.part, outcome: Err(error) });
                    }
                }
                StorageEvent::Refused(Waiter { request, part }, error) => {
                    self.waits.notify(request, Event::Controller { part, outcome: Err(error) });
                }
                StorageEvent::LossChecked(waiter, verdict) => {
                    self.waits.notify(waiter.request, Event::LossChecked { verdict });
                }
                StorageEvent::ConfirmMetadata(since) => {
                    let version = self.cluster.image().version();
                    self.cluster.controller_client_mut().is_current(version, since);
                }
                StorageEvent::EntriesRead(group, first, payloads) => {
                    self.replicas.on_entries_read(group, first, payloads);
                }
                StorageEvent::Verified(group) => self.replicas.revisit(group),
                StorageEvent::EntryDamaged(read) => self.repair.entry_damaged(host!(self, repair), &read),
                StorageEvent::EntryReadForPeer(read, asked, payload) => {
                    self.repair.repair_read_ended(host!(self, repair), &read, &asked, payload);
                }
                StorageEvent::TransferRead(pending, result) => {
                    self.repair.transfer_read_ended(&self.logger, &pending, result);
                }
                StorageEvent::EvictEntries(bytes) => self.replicas.evict_entries(&self.config, bytes),
                // Run another turn, so that snapshot transfers that waited for memory resume.
                StorageEvent::MemoryFreed => self.needs_another_turn = true,
            }
        }
    }

    fn advance_share_groups(&mut self, now: Now) {
        for (coordinator, order) in self.coordinators.take_share_orders() {
            self.share_groups.order(&self.replicas, now, coordinator, order);
        }
        self.share_groups.poll(host!(self, share_groups), now);
        for (waiter, partition, lookup) in self.share_groups.take_reads() {
            let outcome = self.with_storage(|storage, host| match lookup {
                Lookup::Records(read) => storage.read(host, partition, read, waiter).outcome(),
                Lookup::Since(time) => {
                    storage.search(host, partition, TimeQuery::AtLeast(time), waiter);
                    None
                }
            });
            outcome.into_iter().for_each(|outcome| self.share_groups.on_read(waiter, outcome));
        }
    }

    fn advance_groups(&mut self, now: Now) {
        self.replicas.begin_round();
        while let Some(group) = self.replicas.next_marked() {
            self.advance_group(now, group);
        }
        self.replicas.end_round();
    }

    fn advance_group(&mut self, now: Now, id: GroupId) {
        if !self.replicas.activate(id) {
            return;
        }
        self.leadership.promote_if_caught_up(host!(self, leadership), now, id);
        let level = self.process.entry_level();
        let mut out = std::mem::take(&mut self.group_output);
        // Loop, because applying entries frees budget for more proposals.
        for pass in 0.. {
            let polled =
                self.replicas.poll_group(self.cluster.image(), &mut self.network, now, level, (id, pass), &mut out);
            let Some(announced) = polled else { break };
            for to in announced {
                self.repair.on_snapshot_offered(now.monotonic, id, to);
            }
            for to in out.snapshots_wanted.drain(..) {
                self.replicas.offer_snapshot(id, to);
            }
            if let Some(offer) = out.snapshot_offer.take() {
                self.repair.on_snapshot_offer(host!(self, repair), now, id, &offer);
            }
            for fetch in out.fetches.drain(..) {
                self.with_storage(|storage, host| storage.read_entries(host, id, fetch));
            }
            if let Some(change) = out.role.take() {
                self.role_changed(now, id, change);
            }
            for change in out.memberships.drain(..) {
                self.replicas.membership_applied(id, &change);
                self.remove_if_retired(id);
            }
            self.apply_committed(now, id);
            if self.replicas.try_serve(self.cluster.image(), &self.network, &self.process, now, id) {
                self.cluster.announce_leader(host!(self, cluster), now, id);
                self.waits.wake(id);
                self.coordinators.begin_coordinating(host!(self, coordinators), now, id);
                self.share_groups.resume_letters(&self.replicas, now, id);
                self.storage.tier_mut().review();
                self.cuts.watch_holds(&self.replicas, now.monotonic, id);
            }
            for (token, _) in out.reads_ready.drain(..) {
                self.finish_read(id, token, true);
            }
            for token in out.reads_failed.drain(..) {
                self.finish_read(id, token, false);
            }
            out.clear();
        }
        out.clear();
        self.group_output = out;
        for (origin, never_proposed) in self.replicas.take_failed_proposals(id) {
            self.fail_proposal(origin, never_proposed);
        }
        self.replicas.report_proposed(&self.network, id);
    }

    fn apply_committed(&mut self, now: Now, id: GroupId) {
        let (poisonous, is_intact) = loop {
            let entries = match self.replicas.next_committed(id, self.storage.pauses_apply()) {
                Ok(entries) if entries.is_empty() => return,
                Ok(entries) => entries,
                Err(poisonous) => break (poisonous, true),
            };
            let (own, mut last) = (self.replicas[&id].group.replica(), None);
            let result =
                entries.iter().try_for_each(|entry| self.apply(now, id, own, entry).map(|()| last = Some(entry.index)));
            if let Some(last) = last {
                self.replicas.applied_to(id, last);
            }
            match result {
                Ok(()) => {}
                Err(poisonous) => break (poisonous, false),
            }
        };
        self.repair.quarantine(host!(self, repair), id, &poisonous, is_intact);
        self.stop_replicas(now);
    }

    fn apply(&mut self, now: Now, id: GroupId, own: ReplicaId, entry: &Entry) -> Result<(), PoisonEntry> {
        let kept = self.replicas.keep_entry(self.cluster.image(), id, entry.index);
        let machine = self.replicas.machine_mut(id).expect("a group that applies entries is hosted here");
        let poison = self.config.poison.as_ref();
        let applied = match self.storage.appending(machine, |machine| machine.apply(now, entry, kept, poison)) {
            Ok(applied) => applied,
            Err(ApplyFailure::PoisonEntry(poisonous)) => return Err(poisonous),
            Err(ApplyFailure::Exit(exit)) => {
                error!(self.logger, "a partition's files differ from its log"; "group" => id.0, "reason" => %exit);
                self.process.end(exit);
                return Ok(());
            }
        };
        if id != GroupId::METADATA && entry.header.token != WaiterToken::NONE {
            self.storage.note_client_write();
        }
        match applied {
            Applied::Metadata(out) => {
                for response in out.responses.into_iter().filter(|response| response.origin == own) {
                    match self.replicas.take_origin(id, response.token, response.term) {
                        Some(ProposalOrigin::Call(call)) => {
                            // Pass the command's own image version: the image that this node serves reaches it later in
                            // this turn.
                            let (version, result) = (response.response.version, Forwarded::Applied(response.response));
                            self.cluster.controller_client_mut().on_result(call, result, version);
                        }
                        Some(ProposalOrigin::Forwarded { node, call }) => {
                            self.controller.respond(node, call, Forwarded::Applied(response.response));
                        }
                        Some(ProposalOrigin::Cut(cut)) => {
                            self.cuts.on_applied(&self.replicas, now.monotonic, cut, id, entry.term);
                        }
                        Some(ProposalOrigin::Liveness(node)) => self.cluster.liveness_settled(node),
                        _ => {}
                    }
                }
            }
            Applied::Coordinator(out) => {
                if let Some(ProposalOrigin::Cut(cut)) = self.replicas.take_origin(id, entry.header.token, entry.term) {
                    self.cuts.on_applied(&self.replicas, now.monotonic, cut, id, entry.term);
                }
                self.coordinators.on_applied(&mut self.waits, now, id, out);
            }
            Applied::Partition(out) => {
                self.waits.wake(id);
                self.with_storage(|storage, host| storage.applied(host, now.monotonic, id));
                for response in out.responses.into_iter().filter(|response| response.origin == own) {
                    match self.replicas.take_origin(id, response.token, response.term) {
                        Some(ProposalOrigin::Produce(waiter)) => {
                            self.controller.count_produced(id, entry.data.len());
                            let event = Event::appended(waiter.part, response.response);
                            self.waits.notify(waiter.request, event);
                        }
                        Some(ProposalOrigin::ShareGroups(number)) => {
                            self.share_groups.on_applied(
                                host!(self, share_groups),
                                now,
                                number,
                                response.response.map(drop).map_err(|error| error.code()),
                            );
                        }
                        Some(ProposalOrigin::Cut(cut)) => {
                            self.cuts.on_applied(&self.replicas, now.monotonic, cut, id, entry.term);
                        }
                        Some(ProposalOrigin::Marker { node, call }) => {
                            self.coordinators.on_marker_result(node, call, Ok(()));
                        }
                        _ => {}
                    }
                }
            }
        }
        Ok(())
    }

    fn role_changed(&mut self, now: Now, id: GroupId, change: RoleChange) {
        self.replicas.on_role_change(&self.network, &self.process, now, id, change);
        self.leadership.reset_transfer_attempts(id);
        self.waits.wake(id);
        self.coordinators.resign(&mut self.waits, id);
        self.share_groups.resign(&mut self.waits, id);
        self.storage.tier_mut().resign(id);
        // A new leader is announced when it serves.
        if change.role != Role::Leader {
            self.repair.stop_sending(id);
            self.cluster.on_follower(id);
        }
    }

    fn finish_read(&mut self, id: GroupId, token: ReadToken, is_confirmed: bool) {
        match id {
            GroupId::METADATA => self.controller.finish_metadata_read(&self.replicas, token, is_confirmed),
            _ => self.replicas.finish_confirmation(&mut self.waits, id, token, is_confirmed),
        }
    }

    fn fail_proposal(&mut self, owner: ProposalOrigin, never_proposed: bool) {
        let result = if never_proposed { Forwarded::NotProposed } else { Forwarded::Lost };
        match owner {
            ProposalOrigin::Nobody | ProposalOrigin::Cut(_) => {}
            // Return a retriable error even if the batch may still commit: an idempotent producer's retry is
            // deduplicated.
            ProposalOrigin::Produce(waiter) => self
                .waits
                .notify(waiter.request, Event::appended(waiter.part, Err(ErrorCode::NotLeaderOrFollower.into()))),

            ProposalOrigin::Call(call) => self.cluster.on_call_result(call, result),
            ProposalOrigin::Liveness(node) => self.cluster.liveness_settled(node),
            ProposalOrigin::Coordinator(ticket) => self.coordinators.on_proposal_failed(&mut self.waits, ticket),
            ProposalOrigin::ShareGroups(number) => self.share_groups.on_proposal_failed(&mut self.waits, number),
            ProposalOrigin::Marker { node, call } => {
                self.coordinators.on_marker_result(node, call, Err(ErrorCode::NotLeaderOrFollower));
            }
            ProposalOrigin::Forwarded { node, call } => self.controller.respond(node, call, result),
        }
    }

    /// Fails all proposals and reads of a stopped replica. `error` is for the reads.
    fn fail_waiters(&mut self, id: GroupId, error: ErrorCode) {
        for (origin, never_proposed) in self.replicas.take_all_proposals(id) {
            self.fail_proposal(origin, never_proposed);
        }
        self.replicas.fail_confirmations(&mut self.waits, id, error);
        self.waits.wake(id);
    }

    /// Takes the replicas that [`Repair`] has just permanently paused out of their groups.
    fn stop_replicas(&mut self, now: Now) {
        for id in self.repair.take_stopped() {
            if id == GroupId::METADATA {
                self.controller.fail_reads();
            }
            if let Some(change) = self.replicas.leave_group(id) {
                self.role_changed(now, id, change);
            }
            self.fail_waiters(id, ErrorCode::NotLeaderOrFollower);
            self.replicas.report_proposed(&self.network, id);
        }
    }

    /// Removes this node's replica of a partition that has moved away.
    fn remove_if_retired(&mut self, id: GroupId) {
        if !self.replicas.is_retired(self.cluster.image(), &self.process, id) {
            return;
        }
        sometimes!(ReplicaMovedAway);
        self.remove_group(id, "the partition has moved away");
        // The metadata may have assigned this node a new replica of the group meanwhile. If so, create it.
        self.replicas.expect_replica(id);
    }

    /// Removes a replica and its files. The caller must have proof that it is no longer needed.
    fn remove_group(&mut self, id: GroupId, why: &str) {
        if !self.replicas.contains_key(&id) {
            return;
        }
        let is_deleted = self.cluster.image().is_deleted(id);
        let error = if is_deleted { ErrorCode::UnknownTopicOrPartition } else { ErrorCode::NotLeaderOrFollower };
        self.fail_waiters(id, error);
        let (replica, write) = self.replicas.remove(id, why);
        if replica.group.is_leader() {
            self.cluster.withdraw_leader(id, replica.group.term());
        }
        self.coordinators.resign(&mut self.waits, id);
        self.share_groups.resign(&mut self.waits, id);
        self.leadership.reset_transfer_attempts(id);
        self.repair.forget(id);
        self.storage.remove(id, replica, write);
    }

    /// Publishes a new image, gossips leaders, and advances calls to and from the controller.
    fn advance_metadata(&mut self, now: Now, effects: &mut Effects) {
        self.cluster.advance_formation(host!(self, cluster), now, effects);
        if self.replicas.take_image_changed() {
            self.adopt_image(now);
            // Wake the fetches that wait for a topic to be created.
            self.waits.wake(GroupId::METADATA);
        }
        self.cluster.send_gossip(&mut self.network, now);
        self.controller.send_responses(host!(self, controller), now);
        for action in self.cluster.poll_controller_client(host!(self, cluster), now) {
            self.run_client_action(now, action);
        }
    }

    fn run_client_action(&mut self, now: Now, action: Action) {
        match action {
            Action::Propose { call, command } => self.replicas.propose_metadata(command, ProposalOrigin::Call(call)),
            Action::Forward { to, call, bytes } => {
                if self.network.try_send(now, to, PeerMessage::CommandRequest, bytes).is_err() {
                    self.cluster.on_call_result(call, Forwarded::NotProposed);
                }
            }
            Action::ReadIndex { at, number } => {
                self.controller.request_read_index(host!(self, controller), now, at, number);
            }
            Action::Wake(request, event) => self.waits.notify(request, event),
            Action::Registered => {
                self.network.peers_mut().set_seeds(now, &[]);
                self.cluster.adopt_confirmed_addresses(host!(self, cluster), now);
                self.process.on_serving();
                let groups = self.replicas.keys().copied().collect();
                self.repair.discard_orphans(host!(self, repair), groups);
                self.stop_replicas(now);
            }
            Action::SkipBoots(registered) => {
                self.process.keeper_mut().skip_boots(registered);
                self.process.halt(Exit::Restart("its data directory is a copy from before its last start"));
            }
            Action::Rejected(exit) => self.process.end(exit),
        }
    }

    /// Adopts the metadata group's current image and acts on the changes.
    fn adopt_image(&mut self, now: Now) {
        let Some(image) = self.replicas.metadata_image().cloned() else { return };
        if !self.process.adopt_level(&self.config, &mut self.network, image.level()) {
            return;
        }
        let delta = image.changes_since(self.cluster.image());
        let hosts =
            Some(count_hosts(image.staying_nodes())).filter(|hosts| *hosts > 0).unwrap_or(self.config.cluster_hosts);
        if image.dynamic_configs() != self.cluster.image().dynamic_configs() || hosts != self.config.cluster_hosts {
            self.static_config.cluster_hosts = hosts;
            self.config = image.dynamic_configs().applied_to(&self.static_config);
            self.storage.reconfigure(now.monotonic, &self.config);
        }
        self.security.follow(self.cluster.image().security(), image.security());
        let is_starting = !self.accepts_requests();
        let earlier = self.cluster.replace_image(host!(self, cluster), now, image, &delta, is_starting);
        self.storage.tier_mut().review();
        self.controller.forget_removed_nodes(&self.cluster, &delta);
        self.coordinators.on_topics_changed(now, &earlier, self.cluster.image(), &delta);
        let partitions = delta.changed.iter().chain(&delta.created).flat_map(|topic| {
            topic.partitions.iter().skip(earlier.topic(topic.id).map_or(0, |before| before.partitions.len()))
        });
        self.repair.discard_orphans(host!(self, repair), partitions.map(|partition| partition.group).collect());
        self.stop_replicas(now);
        self.replicas.queue_assigned(&self.process, &delta);
        self.create_replicas(now);
        let deleted = self.replicas.deleted_groups(self.cluster.image(), &earlier, &delta);
        for group in &deleted {
            assert!(self.cluster.image().is_deleted(*group), "a removed group is deleted in the metadata");
            self.remove_group(*group, "its topic is deleted");
            // The request that created the topic may still wait for its leaders.
            self.waits.wake(*group);
        }
        self.cluster.forget_leaders(deleted);
        self.cluster.reveal_partitions(host!(self, cluster), now);
        self.replicas.forget_deleted(self.cluster.image(), |group| self.storage.has_files_of(group));
        for group in self.replicas.on_topics_changed(&self.config, &earlier, &delta) {
            self.remove_if_retired(group);
        }
    }

    /// Drops all waits of a request that has finished or lost its connection.
    pub(crate) fn forget(&mut self, request: RequestId) {
        self.waits.forget(request);
        self.response_budget.remove(request);
        self.cluster.controller_client_mut().forget(request);
        self.storage.forget(request);
        self.coordinators.forget(request);
        self.share_groups.end_read(&mut self.waits, request);
        self.security.forget(request);
    }

    /// Cancels the waits of a request that continues, including events already queued in this turn.
    pub(crate) fn stop_waiting(&mut self, request: RequestId) {
        self.forget(request);
        self.waits.discard_events(request);
    }

    /// Drops a request whose connection closed before its response.
    pub(crate) fn abandon(&mut self, request: RequestId) {
        self.forget(request);
        self.replicas.withdraw_if_over_budget(request);
    }

    /// Whether requests may start. That needs the first checkpoint since start-up, and metadata to serve.
    pub(crate) fn accepts_requests(&self) -> bool {
        !self.process.is_halted()
            && self.storage.checkpoints().has_begun()
            && self.cluster.controller_client().may_serve_metadata()
    }

    /// Whether a Produce request may start. True if the disk is full: the request is then refused and needs no budget.
    pub(crate) fn has_proposal_room(&self) -> bool {
        self.replicas.has_full_disk() || self.replicas.proposed_bytes().has_room() && self.decompression.has_room()
    }

    pub fn image(&self) -> &MetadataImage {
        self.cluster.image()
    }

    fn create_replicas(&mut self, now: Now) {
        let has_traces = |group| self.storage.has_traces_of(group);
        self.replicas.create(&self.config, self.cluster.image(), &self.network, &mut self.process, now, has_traces);
    }

    /// See [`crate::shard::Shard::assert_invariants`].
    pub(crate) fn assert_invariants(&self, open_requests: usize) {
        self.waits.assert_invariants(open_requests);
        self.network.assert_invariants();
        self.process.assert_invariants(&self.config);
        self.replicas.assert_invariants();
        self.storage.assert_invariants(&self.replicas);
        self.cluster.assert_invariants(&self.replicas);
        self.leadership.assert_invariants(&self.replicas);
        self.controller.assert_invariants(&self.replicas);
        self.coordinators.assert_invariants(&self.replicas);
        self.share_groups.assert_invariants(&self.replicas);
        self.cuts.assert_invariants(&self.replicas);
        self.repair.assert_invariants(&self.replicas);
    }

    /// Lends [`Storage`] the components that it may call, and then routes its events.
    pub(crate) fn with_storage<T>(&mut self, work: impl FnOnce(&mut Storage, &mut storage::Host<'_>) -> T) -> T {
        let (image, is_catching_up) = (self.cluster.image(), !self.accepts_requests() || self.repair.receiving() > 0);
        let image_as_of = self.cluster.controller_client().current_as_of(image.version());
        let Self { config, logger, ids, network, process, replicas, .. } = self;
        let host =
            &mut storage::Host { config, logger, ids, network, process, replicas, image, image_as_of, is_catching_up };
        let result = work(&mut self.storage, host);
        self.route_storage_events();
        result
    }
}
