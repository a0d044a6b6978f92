//! Fetching from followers (KIP-392): which replica serves a consumer that names its rack.
//!
//! The leader redirects the consumer to an in-sync follower in the consumer's rack. A follower that serves consumers
//! tells the leader, which then sends commit indexes without delay. A stale or damaged follower sends the consumer back
//! and tells the leader, which stops redirecting there for a while. Because a consumer can provoke this with a bad
//! offset, redirects stop only for consumers of the same user.
//!
//! Invariant: a follower serves only applied records, and reports an offset as out of range only below its log start.
//! Clocks and reports bound only the follower's staleness. State exists only for partitions that were fetched with a
//! rack lately, or redirected in the current term.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use super::stranded_consumers::Redirects;
use crate::{
    cluster::{Cluster, View},
    codec::{CodecError, Decoder, Encode},
    config::NodeConfig,
    ids::{GroupId, LeaderEpoch, LogIndex, NodeId, Offset, UserId},
    limits::{HEARTBEAT_TICKS, RAFT_LANE_PAYLOAD_BYTES_MAX, TICK},
    metrics::{Family, Kind::Counter},
    network::{Decoded, Network, PeerMessage},
    replicas::{Partition, Replica, Replicas, in_sync},
    time::{Monotonic, Now},
    waits::Waits,
};

/// Means "all partitions" in a report. The id is free because no consumer reads the metadata group.
const ALL_GROUPS: GroupId = GroupId::METADATA;
const VERSION: u8 = 1;
const REPORT_BYTES_MIN: usize = 9;
const REPORT_BYTES_MAX: usize = REPORT_BYTES_MIN + 8;
/// The most reports per message, so that it stays out of the bulk lane.
const REPORTS_MAX: usize = RAFT_LANE_PAYLOAD_BYTES_MAX / REPORT_BYTES_MAX - 1;

/// A follower sends consumers back after waiting this long for its leader, a committed entry or a requested offset.
const STALE_AFTER: Duration = Duration::from_secs(3);
/// For this long after a follower reports that it serves consumers, the leader sends commit indexes without delay.
const EAGER_COMMITS_FOR: Duration = Duration::from_secs(15);
/// A leader avoids a follower for this long after the follower has sent a consumer back.
const AVOIDED_FOR: Duration = Duration::from_secs(30);
/// Expired state is removed this often.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// A follower forgets a partition that nobody has fetched for this long.
const UNUSED_AFTER: Duration = Duration::from_secs(60);
/// The most distinct offsets past a follower's end that one user may wait for in a partition.
const AWAITED_MAX: usize = 16;

const _: () = assert!(
    TICK.as_nanos() * 2 * (HEARTBEAT_TICKS as u128) < STALE_AFTER.as_nanos(),
    "one lost heartbeat does not make a follower stale"
);

/// A consumer's fetch position in one partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub(crate) group: GroupId,
    /// The leader epoch known to the consumer.
    pub(crate) epoch: LeaderEpoch,
    pub(crate) offset: Offset,
    /// The consumer's user, if any, for the per-user limits.
    pub(crate) user: Option<UserId>,
}

/// How this node handles a fetch of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Leader,
    /// As the leader, redirect the consumer to this follower.
    Redirect(NodeId),
    Follower,
    /// As a follower, wait until the offset is applied.
    Behind,
}

/// A follower's report to its leader about a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Report {
    Serving,
    /// The follower sent back a consumer of this user. `None` applies to all users.
    SentBack(Option<UserId>),
}

impl Report {
    /// How often to resend the report while it remains true, since the message may be lost.
    fn interval(self) -> Duration {
        match self {
            Self::Serving => EAGER_COMMITS_FOR / 3,
            Self::SentBack(_) => Duration::from_millis(250),
        }
    }
}

/// The follower fetch state of this node, both as leader and as follower.
#[derive(Debug, Default)]
pub(crate) struct FollowerFetch {
    followed: BTreeMap<GroupId, Followed>,
    /// Reports to send at the end of the turn, by leader.
    reports: BTreeMap<NodeId, Vec<(GroupId, Report)>>,
    /// Groups led here that send each new commit index to followers without delay, and until when they do so.
    eager_commits: BTreeMap<GroupId, Monotonic>,
    /// Followers that get no redirects, for one user or for all, and until when.
    avoided: BTreeMap<(GroupId, NodeId, Option<UserId>), Monotonic>,
    pub(super) redirected: Redirects,
    sweep_at: Monotonic,
    served_bytes: u64,
    redirects: u64,
    sent_back: u64,
}

/// A partition that consumers fetch here, and that another node leads.
#[derive(Debug, Default)]
struct Followed {
    used: Monotonic,
    /// A commit index of the leader that this replica has not applied yet, and when this replica learned of it.
    unapplied: Option<(LogIndex, Monotonic)>,
    /// Requested offsets beyond the log end, each with the time of its first request. One wait spans several fetches.
    awaited: BTreeMap<Option<UserId>, Vec<(Offset, Monotonic)>>,
    /// To which leader and when each [`Report`] was last sent.
    reported: BTreeMap<Report, (LeaderEpoch, Monotonic)>,
}

impl Followed {
    fn keeps_up(&mut self, now: Monotonic, applied: LogIndex, leader_commit: LogIndex) -> bool {
        self.unapplied.take_if(|(index, _)| *index <= applied);
        applied >= leader_commit || now.since(self.unapplied.get_or_insert((leader_commit, now)).1) < STALE_AFTER
    }

    /// Whether a consumer may go on waiting for an offset beyond `end`.
    fn may_wait(&mut self, now: Monotonic, user: Option<UserId>, offset: Offset, end: Offset) -> bool {
        let (own, is_recent) =
            (self.awaited.entry(user).or_default(), |since: Monotonic| now.since(since) < STALE_AFTER);
        if let Some((_, since)) = own.iter().find(|(awaited, _)| *awaited == offset) {
            return is_recent(*since);
        }
        let is_full = own.len() == AWAITED_MAX;
        own.retain(|(awaited, since)| *awaited > end && (!is_full || is_recent(*since)));
        let has_room = own.len() < AWAITED_MAX;
        own.extend(has_room.then_some((offset, now)));
        has_room
    }

    /// Drops the state of inactive users. Returns whether the partition is still fetched.
    fn sweep(&mut self, now: Monotonic) -> bool {
        let is_used = |at: Monotonic| now.since(at) < UNUSED_AFTER;
        self.awaited.retain(|_, own| own.iter().any(|(_, since)| is_used(*since)));
        self.reported.retain(|_, (_, at)| is_used(*at));
        is_used(self.used)
    }
}

impl FollowerFetch {
    fn followed(&mut self, now: Monotonic, group: GroupId) -> &mut Followed {
        let followed = self.followed.entry(group).or_default();
        followed.used = now;
        followed
    }

    fn report(&mut self, now: Monotonic, group: GroupId, (leader, epoch): (NodeId, LeaderEpoch), report: Report) {
        let reported = &mut self.followed(now, group).reported;
        if reported.get(&report).is_none_or(|&(to, at)| to != epoch || now.since(at) >= report.interval()) {
            reported.insert(report, (epoch, now));
            self.reports.entry(leader).or_default().push((group, report));
        }
    }

    pub(crate) fn measure(&self, families: &mut Vec<Family>) {
        let counter = |name, help, number: u64| Family::single(Counter, name, help, number as f64);
        families.extend([
            counter(
                "kauri_follower_fetch_bytes_total",
                "Bytes of records that this node served as a follower.",
                self.served_bytes,
            ),
            counter(
                "kauri_follower_fetch_redirects_total",
                "Times that a leader on this node sent a consumer to a follower in its rack.",
                self.redirects,
            ),
            counter(
                "kauri_follower_fetch_refusals_total",
                "Times that this node sent a consumer back to the leader.",
                self.sent_back,
            ),
        ]);
    }

    /// Records that a consumer in `rack` is sent back. Returns the leader if the response must name it as preferred
    /// read replica: on a mere error, franz-go stays with the follower until it sees a new leader epoch.
    pub(crate) fn send_back(
        &mut self,
        config: &NodeConfig,
        replicas: &Replicas,
        cluster: &Cluster,
        now: Now,
        position: Position,
        rack: &str,
    ) -> Option<NodeId> {
        let leader = cluster.leader_of(replicas, position.group).filter(|leader| leader.node != config.node)?;
        let is_known = position.epoch == leader.epoch;
        if (is_known || position.epoch == LeaderEpoch::UNKNOWN) && config.rack.as_deref() == Some(rack) {
            sometimes!(ConsumerSentBack);
            self.sent_back += 1;
            let report = Report::SentBack(position.user);
            self.report(now.monotonic, position.group, (leader.node, leader.epoch), report);
        }
        is_known.then_some(leader.node)
    }

    pub(crate) fn count_fetch(&mut self, route: Route, record_bytes: usize) {
        match route {
            Route::Leader | Route::Behind => {}
            Route::Redirect(_) => self.redirects += 1,
            Route::Follower => {
                if record_bytes > 0 {
                    sometimes!(FollowerServed);
                }
                self.served_bytes += record_bytes as u64;
            }
        }
    }

    /// At shutdown, sends waiting consumers back and tells all nodes, including future leaders, not to redirect here.
    pub(crate) fn stop_serving_as_follower(&mut self, config: &NodeConfig, waits: &mut Waits, network: &Network) {
        if config.rack.is_some() {
            waits.wake_all();
            for node in network.others().collect::<Vec<_>>() {
                self.reports.entry(node).or_default().push((ALL_GROUPS, Report::SentBack(None)));
            }
        }
    }

    pub(crate) fn on_reports(&mut self, replicas: &mut Replicas, now: Now, from: NodeId, bytes: &[u8]) -> Decoded {
        let reports = decode(bytes)?;
        for (id, report) in reports {
            let is_led = |replica: &&Replica| replica.group.is_leader() && replica.partition().is_some();
            match (report, replicas.get(&id).filter(is_led)) {
                (Report::SentBack(user), replica) if replica.is_some() || id == ALL_GROUPS => {
                    self.avoided.insert((id, from, user), now.monotonic + AVOIDED_FOR);
                }
                (Report::SentBack(_), _) | (Report::Serving, None) => {}
                (Report::Serving, Some(replica)) => {
                    let is_awake = replica.group.hibernates_until().is_none();
                    replicas.send_commits_at_once(id, true);
                    let is_first = self.eager_commits.insert(id, now.monotonic + EAGER_COMMITS_FOR).is_none();
                    if is_first && is_awake {
                        // The follower may lack the last commit index.
                        replicas.send_heartbeat(id);
                    }
                }
            }
        }
        Ok(())
    }

    /// Sends the turn's reports, and periodically removes expired state.
    pub(crate) fn flush_reports(&mut self, network: &mut Network, replicas: &mut Replicas, now: Now) {
        let Self { followed, reports, eager_commits, avoided, redirected, sweep_at, .. } = self;
        for (leader, reports) in std::mem::take(reports) {
            for reports in reports.chunks(REPORTS_MAX) {
                // Ignore a failed send: a later fetch triggers the report again.
                let _ = network.try_send(now, leader, PeerMessage::FollowerReports, encode(reports));
            }
        }
        if now.monotonic < *sweep_at {
            return;
        }
        *sweep_at = now.monotonic + SWEEP_INTERVAL;
        followed.retain(|_, followed| followed.sweep(now.monotonic));
        avoided.retain(|_, until| now.monotonic < *until);
        redirected.sweep(|group, term| replicas.get(&group).is_some_and(|replica| replica.group.term() == term));
        eager_commits.retain(|group, until| {
            let has_expired = *until <= now.monotonic;
            if has_expired {
                replicas.send_commits_at_once(*group, false);
            }
            !has_expired
        });
    }

    /// Chooses an in-sync follower with the consumer's rack and listener. It must have responded to this leader, and
    /// not refused this user lately.
    pub(crate) fn redirect(
        &mut self,
        network: &Network,
        replicas: &Replicas,
        cluster: &Cluster,
        now: Now,
        Position { group, user, .. }: Position,
        (rack, listener): (&str, &str),
    ) -> Option<NodeId> {
        let replica = replicas.get(&group).filter(|replica| replica.partition().is_some())?;
        let is_avoided = |key| self.avoided.get(&key).is_some_and(|until| now.monotonic < *until);
        let found = replica.assignment.ranked().find(|&(member, node)| {
            member != replica.group.replica()
                && replica.node_of(member).is_some()
                && cluster.image().node(node).is_some_and(|node| node.rack() == Some(rack))
                && cluster.is_live(node)
                && cluster.has_listener(node, listener)
                && ![(group, node, user), (group, node, None), (ALL_GROUPS, node, None)].into_iter().any(is_avoided)
                && replica.group.progress_of(member).is_some_and(|progress| progress.matched > LogIndex(0))
                && in_sync(network, replica, now).contains(&node)
        });
        found.map(|(_, node)| node).inspect(|node| self.redirected.record(group, replica.group.term(), *node))
    }

    /// How an intact follower serves a consumer in its rack. `None`: it sends the consumer back.
    pub(crate) fn route_as_follower(
        &mut self,
        config: &NodeConfig,
        network: &Network,
        replicas: &Replicas,
        cluster: &Cluster,
        now: Monotonic,
        position: Position,
    ) -> Option<(View, Route)> {
        let Position { group, epoch, offset, user } = position;
        let replica = replicas.get(&group)?;
        let (partition, leader) =
            (replica.partition()?, self.current_leader(config, network, cluster, group, replica)?);
        let view = View::of(group, partition, LeaderEpoch::from_term(replica.group.term()));
        let knows_leader = epoch == LeaderEpoch::UNKNOWN || epoch == view.leader_epoch;
        if !knows_leader || lacks_compaction(partition, offset) {
            return None;
        }
        let followed = self.followed(now, group);
        let is_behind = offset > view.high_watermark;
        if !followed.keeps_up(now, replica.group.applied(), replica.group.leader_commit())
            || is_behind && !followed.may_wait(now, user, offset, view.high_watermark)
        {
            return None;
        }
        self.report(now, group, (leader, view.leader_epoch), Report::Serving);
        Some((view, if is_behind { Route::Behind } else { Route::Follower }))
    }

    /// The leader's node, if the replica is a voter and in contact with the newest known leader. A hibernating follower
    /// gets no messages from its leader, so the failure detector and gossip replace heartbeats.
    fn current_leader(
        &self,
        config: &NodeConfig,
        network: &Network,
        cluster: &Cluster,
        group: GroupId,
        replica: &Replica,
    ) -> Option<NodeId> {
        let own = replica.group.replica();
        replica.leader_node().filter(|leader| {
            *leader != config.node
                && replica.group.membership().is_voter(own)
                && replica.assignment.node_of(own).is_some()
                && replica.group.is_history_confirmed()
                && replica.group.leader_silence(config.timeouts.tick()) < STALE_AFTER
                && network.is_up(*leader)
                && cluster.leaders().leader(group).is_none_or(|known| known.term <= replica.group.term())
        })
    }
}

/// Whether this replica still has records from `offset` on that the leader has compacted away. Their tombstones may
/// expire on other replicas, so a consumer that reads the records here and then moves could miss the deletions.
fn lacks_compaction(partition: &Partition, offset: Offset) -> bool {
    let completed = partition.state.compactions().completed();
    (partition.state.log_start()..completed).contains(&offset) && partition.log.compacted_until() < completed
}

fn encode(reports: &[(GroupId, Report)]) -> Bytes {
    let mut out = vec![VERSION];
    out.put_count(reports.len());
    for (group, report) in reports {
        out.put_u64(group.0);
        match report {
            Report::Serving => out.put_u8(0),
            Report::SentBack(None) => out.put_u8(1),
            Report::SentBack(Some(user)) => {
                out.put_u8(2);
                out.put_u64(user.0);
            }
        }
    }
    out.into()
}

fn decode(bytes: &[u8]) -> Result<Vec<(GroupId, Report)>, CodecError> {
    let mut from = Decoder::new(bytes);
    from.version("a follower report", VERSION)?;
    let reports = from.list(REPORT_BYTES_MIN, |from| {
        let group = GroupId(from.u64()?);
        let report = match from.u8()? {
            0 => Report::Serving,
            1 => Report::SentBack(None),
            2 => Report::SentBack(Some(UserId(from.u64()?))),
            _ => return Err(CodecError::Value("the kind of a follower report")),
        };
        Ok((group, report))
    })?;
    from.finish()?;
    Ok(reports)
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Monotonic = Monotonic(1);

    #[test]
    fn reports_keep_their_encoding() {
        let reports = [(GroupId(258), Report::Serving), (GroupId(3), Report::SentBack(None))];
        let bytes = encode(&reports);
        assert_eq!(bytes[..], [1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0, 0, 3, 1]);
        assert_eq!(decode(&bytes), Ok(reports.to_vec()));
        assert!((0..bytes.len()).all(|end| decode(&bytes[..end]).is_err()));
        let longest = vec![(GroupId(3), Report::SentBack(Some(UserId(7)))); REPORTS_MAX];
        assert!(encode(&longest).len() <= RAFT_LANE_PAYLOAD_BYTES_MAX);
        assert_eq!(decode(&encode(&longest)), Ok(longest));
    }

    #[test]
    fn a_follower_that_is_always_a_little_behind_keeps_up() {
        let mut followed = Followed::default();
        for second in 0..10 {
            assert!(followed.keeps_up(START + Duration::from_secs(second), LogIndex(second), LogIndex(second + 2)));
        }
        assert!(!followed.keeps_up(START + Duration::from_secs(11), LogIndex(9), LogIndex(13)));
    }

    #[test]
    fn awaited_offsets_time_out_separately_and_are_bounded() {
        let (mut followed, later) = (Followed::default(), START + STALE_AFTER);
        assert!(followed.may_wait(START, None, Offset(1000), Offset(0)));
        assert!(followed.may_wait(later, None, Offset(1), Offset(0)));
        assert!(!followed.may_wait(later, None, Offset(1000), Offset(0)));
        let waiting = (2..100).filter(|offset| followed.may_wait(later, None, Offset(*offset), Offset(0))).count();
        assert_eq!((waiting, followed.awaited[&None].len()), (AWAITED_MAX - 1, AWAITED_MAX));
        assert!(followed.may_wait(later, Some(UserId(1)), Offset(1000), Offset(0)), "the limit applies per user");
        assert!(followed.may_wait(later, None, Offset(100), Offset(99)), "applied offsets free their wait slots");
    }
}
