//! Fetching from followers (KIP-392): which replica serves a consumer that names its rack.
//!
//! The leader redirects the consumer to an in-sync follower in that rack. The follower serves what it has applied. If it is
//! not current or not intact, it sends the consumer back. Followers report both cases to their leader, which then sends
//! commits at once, or stops redirecting to that follower for a while. A consumer can cause that by the offset it
//! asks for, so it concerns only the consumers of the same user.
//!
//! Invariant: a follower serves only applied records, and calls an offset out of range only below its log start. Clocks and
//! reports bound only how stale it is. State exists only for partitions that were fetched with a rack lately, or redirected in
//! the current term.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kauri_protocol::error::ErrorCode;
use slog::warn;

use super::{Broker, Partition, Refusal, Replica, View, leadership::in_sync, stranded_consumers::Redirects};
use crate::{
    codec::{CodecError, Decoder, Encode},
    ids::{GroupId, LeaderEpoch, LogIndex, NodeId, Offset, UserId},
    limits::{HEARTBEAT_TICKS, RAFT_LANE_PAYLOAD_BYTES_MAX, TICK},
    metrics::{Family, Kind::Counter},
    replication::peer::ControlKind,
    time::{Monotonic, Now},
};

pub(super) const REPORTS: ControlKind = ControlKind(56);
/// In a report it stands for all partitions, because no consumer reads this group.
const ALL_GROUPS: GroupId = GroupId::METADATA;
/// Version of the messages.
const VERSION: u8 = 1;
const REPORT_BYTES_MIN: usize = 9;
const REPORT_BYTES_MAX: usize = REPORT_BYTES_MIN + 8;
/// So many reports keep a message out of the bulk lane.
const REPORTS_MAX: usize = RAFT_LANE_PAYLOAD_BYTES_MAX / REPORT_BYTES_MAX - 1;

/// A follower sends consumers back when it has missed its leader, a committed entry or a requested offset for this long.
const STALE_AFTER: Duration = Duration::from_secs(3);
/// A leader sends commits at once for this long after a follower has reported consumers.
const PROMPT_FOR: Duration = Duration::from_secs(15);
/// A leader redirects nobody to a follower for this long after it has sent a consumer back.
const AVOIDED_FOR: Duration = Duration::from_secs(30);
/// Expired state is removed this often.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// A follower forgets a partition that nobody has fetched for this long.
const UNUSED_AFTER: Duration = Duration::from_secs(60);
/// Different offsets beyond a follower's end that the consumers of one user and partition may wait for.
const AWAITED_MAX: usize = 16;

const _: () = assert!(TICK.as_nanos() * 2 * (HEARTBEAT_TICKS as u128) < STALE_AFTER.as_nanos(), "one may be lost");

/// What a consumer asks of one partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub(crate) group: GroupId,
    /// Of the leader that the consumer knows.
    pub(crate) epoch: LeaderEpoch,
    pub(crate) offset: Offset,
    /// See [`Broker::owner`].
    pub(crate) user: Option<UserId>,
}

/// What this node does with a fetch of one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// It reads as the leader.
    Leader,
    /// It leads, and names this follower instead of reading.
    Redirect(NodeId),
    /// It reads as a follower.
    Follower,
    /// It follows and has not applied the offset yet. The fetch waits.
    Behind,
}

/// What a follower tells its leader about a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Report {
    Serving,
    /// Without a user it concerns all.
    SentBack(Option<UserId>),
}

impl Report {
    /// Reports may be lost, so they are repeated while they are true.
    fn interval(self) -> Duration {
        match self {
            Self::Serving => PROMPT_FOR / 3,
            Self::SentBack(_) => Duration::from_millis(250),
        }
    }
}

/// See the module head.
#[derive(Debug, Default)]
pub(super) struct FollowerFetch {
    followed: BTreeMap<GroupId, Followed>,
    /// By leader. They leave at the end of the turn.
    reports: BTreeMap<NodeId, Vec<(GroupId, Report)>>,
    /// Groups led here that send commits at once, and until when.
    prompt: BTreeMap<GroupId, Monotonic>,
    /// Followers of groups led here that get no consumers of a user, or of any, and until when.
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
    /// A commit index of the leader that is not applied here, and since when it is known.
    lacking: Option<(LogIndex, Monotonic)>,
    /// Requested offsets beyond the end, and since when. A consumer's wait spans several requests.
    awaited: BTreeMap<Option<UserId>, Vec<(Offset, Monotonic)>>,
    /// To which leader and when each [`Report`] was last sent.
    reported: BTreeMap<Report, (LeaderEpoch, Monotonic)>,
}

impl Followed {
    fn keeps_up(&mut self, now: Monotonic, applied: LogIndex, leader_commit: LogIndex) -> bool {
        self.lacking.take_if(|(index, _)| *index <= applied);
        applied >= leader_commit || now.since(self.lacking.get_or_insert((leader_commit, now)).1) < STALE_AFTER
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

    /// Forgets the users who are gone. Returns whether the partition is still fetched.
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

    pub(super) fn measure(&self, families: &mut Vec<Family>) {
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
}

impl Broker {
    /// Decides who serves a consumer in `rack`. A refusal is followed by [`Broker::send_back`].
    pub(crate) fn route_fetch(
        &mut self,
        now: Now,
        position: Position,
        rack: Option<&str>,
    ) -> Result<(View, Route), Refusal> {
        let led = self.fetch_view_of(position.group, position.epoch);
        let Some(rack) = rack else { return Ok((led?, Route::Leader)) };
        match (led, self.config.rack.as_deref() == Some(rack)) {
            (Ok(view), true) => Ok((view, Route::Leader)),
            (Ok(view), false) => {
                // Only the leader judges an offset that is out of range.
                let exists = (view.log_start..=view.high_watermark).contains(&position.offset);
                let follower = exists.then(|| self.follower_in(now, position, rack)).flatten();
                if let Some(follower) = follower {
                    let term = self.replicas[&position.group].group.term();
                    self.follower_fetch.redirected.record(position.group, term, follower);
                }
                Ok((view, follower.map_or(Route::Leader, Route::Redirect)))
            }
            (Err(refusal), true) if refusal.error == ErrorCode::NotLeaderOrFollower => {
                self.route_as_follower(now.monotonic, position).ok_or(refusal)
            }
            (Err(refusal), _) => Err(refusal),
        }
    }

    /// This node refuses a consumer in `rack`. Returns the leader if only a preferred read replica gets the consumer there:
    /// franz-go stays with a follower, whatever the error, until its metadata show another leader epoch.
    pub(crate) fn send_back(&mut self, now: Now, position: Position, rack: &str) -> Option<NodeId> {
        let leader = self.leader_of(position.group).filter(|leader| leader.node != self.config.node)?;
        let is_known = position.epoch == leader.epoch;
        if (is_known || position.epoch == LeaderEpoch::UNKNOWN) && self.config.rack.as_deref() == Some(rack) {
            sometimes!(ConsumerSentBack);
            self.follower_fetch.sent_back += 1;
            let report = Report::SentBack(position.user);
            self.follower_fetch.report(now.monotonic, position.group, (leader.node, leader.epoch), report);
        }
        is_known.then_some(leader.node)
    }

    /// Counts what a response holds of one partition.
    pub(crate) fn count_fetch(&mut self, route: Route, record_bytes: usize) {
        match route {
            Route::Leader | Route::Behind => {}
            Route::Redirect(_) => self.follower_fetch.redirects += 1,
            Route::Follower => {
                if record_bytes > 0 {
                    sometimes!(FollowerServed);
                }
                self.follower_fetch.served_bytes += record_bytes as u64;
            }
        }
    }

    /// An in-sync follower in the rack that has responded to this leader, and has not sent this user back lately.
    fn follower_in(&self, now: Now, Position { group, user, .. }: Position, rack: &str) -> Option<NodeId> {
        let replica = self.replicas.get(&group).filter(|replica| replica.partition().is_some())?;
        let is_avoided = |key| self.follower_fetch.avoided.get(&key).is_some_and(|until| now.monotonic < *until);
        let found = replica.places.ranked().find(|&(member, node)| {
            node != self.config.node
                && self.image.node(node).is_some_and(|node| node.rack() == Some(rack))
                && self.is_live(node)
                && ![(group, node, user), (group, node, None), (ALL_GROUPS, node, None)].into_iter().any(is_avoided)
                && replica.group.progress_of(member).is_some_and(|progress| progress.matched > LogIndex(0))
                && in_sync(&self.peers, replica, now).contains(&node)
        });
        found.map(|(_, node)| node)
    }

    fn route_as_follower(&mut self, now: Monotonic, position: Position) -> Option<(View, Route)> {
        let Position { group, epoch, offset, user } = position;
        let replica = self.replicas.get(&group)?;
        let any_node = || self.other_nodes().find(|_| planted!(RemovedReplicaServes));
        let (partition, leader) = (replica.partition()?, self.current_leader(group, replica).or_else(any_node)?);
        let mut view = View::of(group, partition, LeaderEpoch::from_term(replica.group.term()));
        let knows_leader = epoch == LeaderEpoch::UNKNOWN || epoch == view.leader_epoch;
        if !knows_leader || !self.is_intact(group, replica, partition) || lacks_compaction(partition, offset) {
            return None;
        }
        let followed = self.follower_fetch.followed(now, group);
        let is_behind = offset > view.high_watermark;
        if !followed.keeps_up(now, replica.group.applied(), replica.group.leader_commit())
            || is_behind && !followed.may_wait(now, user, offset, view.high_watermark)
        {
            return None;
        }
        self.follower_fetch.report(now, group, (leader, view.leader_epoch), Report::Serving);
        if planted!(StableOffsetIsWatermark) {
            view.last_stable_offset = view.high_watermark;
        }
        Some((view, if is_behind { Route::Behind } else { Route::Follower }))
    }

    /// The leader's node, if the replica is a voter and in touch with the newest leader that this node knows. A hibernating
    /// follower hears nothing from its leader, so the failure detector and the gossip stand in for heartbeats.
    fn current_leader(&self, group: GroupId, replica: &Replica) -> Option<NodeId> {
        let own = replica.group.replica();
        replica.leader_node().filter(|leader| {
            *leader != self.config.node
                && replica.group.membership().is_voter(own)
                && replica.places.node_of(own).is_some()
                && replica.group.is_history_confirmed()
                && replica.group.leader_silence() < STALE_AFTER
                && self.peers.is_up(*leader)
                && self.leaders.leader(group).is_none_or(|known| known.term <= replica.group.term())
        })
    }

    /// Whether the replica has everything that it has applied, and goes on applying.
    fn is_intact(&self, group: GroupId, replica: &Replica, partition: &Partition) -> bool {
        !(replica.is_paused()
            || replica.group.is_faulty()
            || self.transfers.is_receiving(group)
            || self.logs.is_damaged(group)
            || partition.log.lacks_before().is_some()
            || self.shutdown.has_begun())
    }

    /// A shutdown has begun. Waiting consumers are sent back, and no leader redirects to this node, not even one that is
    /// about to take over from it.
    pub(super) fn stop_serving_as_follower(&mut self) {
        if self.config.rack.is_some() {
            self.waits.wake_all();
            for node in self.other_nodes().collect::<Vec<_>>() {
                self.follower_fetch.reports.entry(node).or_default().push((ALL_GROUPS, Report::SentBack(None)));
            }
        }
    }

    pub(super) fn receive_follower_reports(&mut self, now: Now, from: NodeId, bytes: &[u8]) {
        let reports = match decode(bytes) {
            Ok(reports) => reports,
            Err(error) => return warn!(self.logger, "malformed follower report"; "from" => from.0, "reason" => %error),
        };
        for (id, report) in reports {
            let is_led = |replica: &&mut Replica| replica.group.is_leader() && replica.partition().is_some();
            match (report, self.replicas.get_mut(&id).filter(is_led)) {
                (Report::SentBack(user), replica) if replica.is_some() || id == ALL_GROUPS => {
                    self.follower_fetch.avoided.insert((id, from, user), now.monotonic + AVOIDED_FOR);
                }
                (Report::SentBack(_), _) | (Report::Serving, None) => {}
                (Report::Serving, Some(replica)) => {
                    replica.group.send_commits_at_once(true);
                    let is_first = self.follower_fetch.prompt.insert(id, now.monotonic + PROMPT_FOR).is_none();
                    if is_first && replica.group.hibernates_until().is_none() {
                        // The follower may lack the last commit index.
                        replica.group.beat();
                        self.schedule.mark(id);
                    }
                }
            }
        }
    }

    /// Ends a turn: sends the reports, and now and then removes what has expired.
    pub(super) fn flush_follower_reports(&mut self, now: Now) {
        let FollowerFetch { followed, reports, prompt, avoided, redirected, sweep_at, .. } = &mut self.follower_fetch;
        for (leader, reports) in std::mem::take(reports) {
            for reports in reports.chunks(REPORTS_MAX) {
                // A later fetch repeats a report that is not sent.
                let _ = self.peers.send_control(now, leader, REPORTS, encode(reports));
            }
        }
        if now.monotonic < *sweep_at {
            return;
        }
        *sweep_at = now.monotonic + SWEEP_INTERVAL;
        followed.retain(|_, followed| followed.sweep(now.monotonic));
        avoided.retain(|_, until| now.monotonic < *until);
        redirected.sweep(|group, term| self.replicas.get(&group).is_some_and(|replica| replica.group.term() == term));
        prompt.retain(|group, until| {
            let has_expired = *until <= now.monotonic;
            if has_expired && let Some(replica) = self.replicas.get_mut(group) {
                replica.group.send_commits_at_once(false);
            }
            !has_expired
        });
    }

    /// The batch that follows the applied ones, with its future offset, and the offset behind it. For a planted bug.
    #[cfg(feature = "simulation")]
    pub(crate) fn uncommitted_batch(&self, view: View) -> Option<(Bytes, Offset)> {
        let payload = self.replicas.get(&view.group)?.group.uncommitted_payload()?;
        let header = crate::command::CommandHeader::decode(&payload.context).ok()?;
        let mut batch = crate::partition::PartitionCommand::is_batch(header.kind).then(|| payload.data.to_vec())?;
        batch[..8].copy_from_slice(&view.high_watermark.0.to_be_bytes());
        let batch = Bytes::from(batch);
        let end = kauri_protocol::records::Batches::new(batch.clone()).next()?.ok()?.header().next_offset();
        Some((batch, Offset(end)))
    }
}

/// Whether this replica still shows records from `offset` on that the leader has compacted away. The retention of their
/// tombstones has begun, so a consumer that moves on to another replica could miss a deletion.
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
    fn each_awaited_offset_has_its_own_time_and_their_number_is_bounded() {
        let (mut followed, later) = (Followed::default(), START + STALE_AFTER);
        assert!(followed.may_wait(START, None, Offset(1000), Offset(0)));
        assert!(followed.may_wait(later, None, Offset(1), Offset(0)));
        assert!(!followed.may_wait(later, None, Offset(1000), Offset(0)));
        let waiting = (2..100).filter(|offset| followed.may_wait(later, None, Offset(*offset), Offset(0))).count();
        assert_eq!((waiting, followed.awaited[&None].len()), (AWAITED_MAX - 1, AWAITED_MAX));
        assert!(followed.may_wait(later, Some(UserId(1)), Offset(1000), Offset(0)), "another user has its own");
        assert!(followed.may_wait(later, None, Offset(100), Offset(99)), "applied offsets make room");
    }
}
