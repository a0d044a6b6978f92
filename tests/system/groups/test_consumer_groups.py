"""Facts about group configurations, and about consumer groups (KIP-848)."""

import struct

from story import Member, Transaction, settle
from wire import TRY_AGAIN, Codec, Connection, until


def configurations(s):
    configs = s.cluster.group_configs(s.name)
    defaults = {
        "consumer.session.timeout.ms": "45000",
        "consumer.heartbeat.interval.ms": "5000",
        "share.session.timeout.ms": "45000",
        "share.heartbeat.interval.ms": "5000",
        "share.record.lock.duration.ms": "30000",
        "share.delivery.count.limit": "5",
        "share.partition.max.record.locks": "2000",
        "share.auto.offset.reset": "latest",
        "share.isolation.level": "read_uncommitted",
        "share.renew.acknowledge.enable": "true",
        "errors.deadletterqueue.topic.name": "",
        "errors.deadletterqueue.copy.record.enable": "false",
    }
    for name, value in defaults.items():
        s.check(name, (configs[name].Value, configs[name].ConfigSource), (value, 5))
    for kind in ["consumer", "share"]:
        s.check("assignment interval", configs[f"{kind}.assignment.interval.ms"].Value, "1000", kauri="0")
    others = {name for name in configs if not name.startswith(("streams.", "kauri.")) and ".assign" not in name}
    s.check("no other names", others, set(defaults))

    def error(name, value):
        return s.cluster.configure(s.name, {name: value})

    refused = [("no.such.name", 1), ("share.delivery.count.limit", 1), ("share.delivery.count.limit", 11)]
    refused += [("consumer.session.timeout.ms", 60_001), ("consumer.heartbeat.interval.ms", 4999)]
    refused += [("share.record.lock.duration.ms", 60_001), ("share.partition.max.record.locks", 4001)]
    refused += [("share.auto.offset.reset", "by_duration:1h"), ("errors.deadletterqueue.topic.name", "__letters")]
    for name, value in refused:
        s.check(f"{name}={value}", error(name, value), 40)
    s.check("a short session", error("consumer.session.timeout.ms", 6000), 40, kauri=0)
    s.check("a short lock", error("share.record.lock.duration.ms", 1000), 40, kauri=0)
    s.check("dead letters without the prefix", error("errors.deadletterqueue.topic.name", "letters"), 0, kauri=40)
    s.check("a duration", error("share.auto.offset.reset", "by_duration:PT1H"), 0)
    s.begin(1)
    Member(s).start(1).leave()
    s.check("the group is deleted", s.delete(), 0)
    s.check("its configuration stays", s.cluster.group_configs(s.name)["share.auto.offset.reset"].ConfigSource, 8)
    resources = s.cluster.any.call("ListConfigResources", 1, ResourceTypes=[32]).ConfigResources
    s.check("and is listed", s.name in [it.ResourceName for it in resources], True)


def malformed_heartbeats(s):
    s.begin(1)
    s.check("no member id", Member(s).join(MemberId=""), 42)
    s.check("no rebalance timeout", Member(s).join(RebalanceTimeoutMs=-1), 42)
    s.check("no subscription", Member(s).join(SubscribedTopicNames=None), 42)
    s.check("no owned list", Member(s).join(TopicPartitions=None), 42)
    s.check("owned partitions", Member(s).join(TopicPartitions=[{"TopicId": s.topic, "Partitions": [0]}]), 42)
    s.check("-2 without instance id", Member(s).send(MemberEpoch=-2).ErrorCode, 42)
    s.check("unknown assignor", Member(s).join(ServerAssignor="none"), 112)
    s.check("unknown group", Member(s).send(MemberEpoch=1).ErrorCode, 69, kauri=25)
    s.check("its description", s.describe("ConsumerGroupDescribe").ErrorCode, 69)
    s.check("bad regex", Member(s).join(SubscribedTopicRegex="("), 128)
    Member(s).start(1)
    s.check("unknown member", Member(s).send(MemberEpoch=1).ErrorCode, 25)


def reconciliation(s):
    s.begin(4)
    first, second = Member(s).start(4), Member(s)
    s.check("listed", s.listed(), [("consumer", "consumer", "Stable")])
    s.check("nothing changed", first.beat().Assignment, None)
    s.check("all fields", first.beat(**first.joining | {"TopicPartitions": first.owned()}).Assignment is None, False)
    before = first.epoch
    second.join()
    first.wait_for(2, acknowledges=False)
    s.check("the epoch stays until the revocation", first.epoch, before)
    s.check("nothing is free", second.count(), 0)
    s.check("state", s.describe("ConsumerGroupDescribe").GroupState, "Reconciling")
    first.count()
    s.check("the epoch after it", first.epoch > before, True)
    lost = first.send(MemberEpoch=before, TopicPartitions=first.owned())
    s.check("a lost response", (lost.ErrorCode, lost.MemberEpoch), (0, first.epoch))
    everything = [{"TopicId": s.topic, "Partitions": [0, 1, 2, 3]}]
    s.check("the previous epoch with more", first.send(MemberEpoch=before, TopicPartitions=everything).ErrorCode, 110)
    s.check("a later epoch", first.send(MemberEpoch=first.epoch + 1).ErrorCode, 110)
    second.wait_for(2)
    s.check("each partition once", sorted(first.partitions() + second.partitions()), [0, 1, 2, 3])
    group = s.describe("ConsumerGroupDescribe")
    s.check("fenced members stay", (group.GroupState, group.AssignorName, len(group.Members)), ("Stable", "uniform", 2))
    s.check("and may rejoin", first.join(), 0)
    s.check("a group with members", s.delete(), 68)
    s.check("LeaveGroup", s.call("LeaveGroup", 5, Members=[{"MemberId": second.id}]).Members[0].ErrorCode, 0)
    first.wait_for(4)
    s.check("leave", (first.leave(), s.describe("ConsumerGroupDescribe").GroupState), (0, "Empty"))


def rebalance_timeout(s):
    s.begin(2)
    slow, other = Member(s, RebalanceTimeoutMs=2000).start(2), Member(s)
    other.join()
    s.eventually("no revocation", lambda: slow.beat().ErrorCode, 25)
    other.wait_for(2)


def static_members(s):
    s.begin(2)
    first, second = Member(s, InstanceId="i").start(2), Member(s, InstanceId="i")
    s.check("the instance id is in use", second.join(), 111)
    s.check("its owner repeats the join", first.join(), 111, kauri=0)
    epoch = s.describe("ConsumerGroupDescribe").GroupEpoch
    s.check("static leave", first.send(MemberEpoch=-2, InstanceId="i").MemberEpoch, -2)
    s.check("successor", (second.join(), second.partitions()), (0, [0, 1]))
    s.check("same group epoch", s.describe("ConsumerGroupDescribe").GroupEpoch, epoch)
    s.check("the replaced member", first.send(InstanceId="i").ErrorCode, 82)


def commit(s, version, member_id, epoch, partitions, transaction=None, topic=None):
    partitions = [{"PartitionIndex": it, "CommittedOffset": 7} for it in partitions]
    topics = [{"Name": s.name, "TopicId": topic or s.topic, "Partitions": partitions}]
    request = {"MemberId": member_id, "GenerationIdOrMemberEpoch": epoch, "Topics": topics}
    api, request = ("TxnOffsetCommit", request | transaction.fields) if transaction else ("OffsetCommit", request)

    def errors():
        found = [it.ErrorCode for it in s.call(api, version, **request).Topics[0].Partitions]
        return found[0] not in TRY_AGAIN and found

    return until("a commit", errors)


def fetch_offset(s, **member):
    topics = [{"Name": s.name, "PartitionIndexes": [0]}]
    (group,) = s.call("OffsetFetch", 9, Groups=[{"GroupId": s.name, "Topics": topics} | member]).Groups
    return group.ErrorCode or group.Topics[0].Partitions[0].CommittedOffset


def commits(s):
    s.begin(2)
    member, other, transaction = Member(s).start(2), Member(s), Transaction(s)
    old = member.epoch
    other.join()
    settle([member, other], [1, 1])
    (kept,), (moved,) = member.partitions(), other.partitions()
    rows = [
        ("current epoch", member.id, member.epoch, [kept, moved], [0, 0, 0, 0]),
        ("older epoch, held since", member.id, old, [kept], [0, 0, 0, 0]),
        ("older epoch, one moved", member.id, old, [kept, moved], [113, 113, 22, 113]),
        ("later epoch", member.id, member.epoch + 1, [kept], [113, 113, 22, 113]),
        ("unknown member", "nobody", member.epoch, [kept], [25, 25, 25, 25]),
        ("no member", "", -1, [kept], [25, 25, 0, 0]),
    ]
    for what, member_id, epoch, partitions, errors in rows:
        for (version, within), error in zip([(9, None), (10, None), (5, transaction), (6, transaction)], errors):
            found = commit(s, version, member_id, epoch, partitions, within)
            s.check(f"{what}, version {version}", found, [error] * len(partitions))
    transaction.abort()
    s.check("version 8", commit(s, 8, member.id, member.epoch, [kept]), [35])
    s.check("unknown topic id", commit(s, 10, member.id, member.epoch, [0], topic=b"0123456789abcdef"), [100])
    s.check("fetch", fetch_offset(s, MemberId=member.id, MemberEpoch=member.epoch), 7)
    s.check("fetch with an older epoch", fetch_offset(s, MemberId=member.id, MemberEpoch=old), 113)
    s.check("fetch of an unknown member", fetch_offset(s, MemberId="nobody", MemberEpoch=1), 25)


def assignors(s):
    s.begin(3)
    other = s.cluster.create(s.name + "-other", 3)
    names = [s.name, s.name + "-other"]
    members = [Member(s, SubscribedTopicNames=names, ServerAssignor=it) for it in ["uniform", "range", "range"]]
    for member in members:
        member.join()

    def layout():
        return [member.count() == 2 and member.partitions() == member.assigned.get(other) for member in members]

    s.eventually("range keeps equal numbers together", layout, [True] * 3)
    s.check("most members win", s.describe("ConsumerGroupDescribe").AssignorName, "range")


def regular_expressions(s):
    s.begin(1)
    s.cluster.create(s.name + "-a-longer", 4)
    member = Member(s, SubscribedTopicNames=[], SubscribedTopicRegex=s.name + "(-.)?").start(1)
    s.cluster.create(s.name + "-b", 2)
    s.eventually("a new topic", member.count, 3)
    s.cluster.any.call("DeleteTopics", 5, TopicNames=[s.name + "-b"], TimeoutMs=30_000)
    s.eventually("a deleted topic", member.count, 1)
    s.grow(2)
    s.eventually("a grown topic", member.count, 2)
    member.beat(SubscribedTopicRegex="")
    s.eventually("no regex", member.count, 0)


def embedded(name, **fields):
    return struct.pack(">h", 1) + Codec("ConsumerProtocol" + name, 1).encode(fields)


class Classic:
    def __init__(self, story, protocol_type="consumer"):
        self.story, self.protocol_type, self.id, self.generation, self.partitions = story, protocol_type, "", -1, []
        self.connection = Connection(story.cluster.coordinator(story.name))

    def call(self, api, version, **fields):
        fields |= {"GroupId": self.story.name, "MemberId": self.id, "GenerationId": self.generation}
        return self.connection.call(api, version, ProtocolType=self.protocol_type, **fields)

    def join(self):
        owned = [{"Topic": self.story.name, "Partitions": self.partitions}]
        protocols = [{"Name": "range", "Metadata": embedded("Subscription", Topics=[self.story.name], OwnedPartitions=owned)}]
        joined = self.call("JoinGroup", 9, SessionTimeoutMs=45_000, RebalanceTimeoutMs=60_000, Protocols=protocols)
        self.id, self.generation = joined.MemberId, joined.GenerationId
        return self.join() if joined.ErrorCode == 79 else joined

    def sync(self, partitions=None, user_data=None):
        topics = [{"Topic": self.story.name, "Partitions": partitions or []}]
        own = {"MemberId": self.id, "Assignment": embedded("Assignment", AssignedPartitions=topics, UserData=user_data)}
        synced = self.call("SyncGroup", 5, ProtocolName="range", Assignments=[own] if partitions else [])
        if synced.ErrorCode == 0:
            topics = Codec("ConsumerProtocolAssignment", 1).decode(synced.Assignment[2:]).AssignedPartitions
            self.partitions = sorted(partition for it in topics for partition in it.Partitions)
        return synced.ErrorCode

    def beat(self):
        return self.call("Heartbeat", 4).ErrorCode

    def leave(self):
        return self.call("LeaveGroup", 5, Members=[{"MemberId": self.id}]).ErrorCode


def migration(s):
    s.begin(4)
    classic, member = Classic(s), Member(s)
    classic.join()
    classic.sync([0, 1, 2, 3])
    s.check("a classic group", s.describe("ConsumerGroupDescribe").ErrorCode, 69)
    s.check("upgrade", (member.join(), member.count()), (0, 0))
    members = {it.MemberId: (it.MemberType, it.MemberEpoch) for it in s.describe("ConsumerGroupDescribe").Members}
    s.check("generation becomes epoch", members[classic.id], (0, classic.generation))
    s.check("no longer classic", s.describe("DescribeGroups").ErrorCode, 69)
    s.check("nor in version 5", s.describe("DescribeGroups", 5).GroupState, "Dead")
    s.eventually("the classic member must reconcile", lambda: (member.count(), classic.beat()), (0, 27))
    joined = classic.join()
    s.check("a join without a leader", (joined.ErrorCode, joined.Leader, joined.Members), (0, "", []))
    s.check("the server's assignment", (classic.sync(), len(classic.partitions)), (0, 2))
    s.check("it still owns all", member.count(), 0)
    s.check("it reports the revocation", (classic.join().ErrorCode, classic.sync(), classic.beat()), (0, 0, 0))
    member.wait_for(2)
    s.check("each partition once", sorted(classic.partitions + member.partitions()), [0, 1, 2, 3])
    s.check("the classic member commits", commit(s, 8, classic.id, classic.generation, [0]), [0])
    member.leave()
    s.check("downgrade", (s.listed(), classic.beat()), ([("classic", "consumer", "PreparingRebalance")], 27))
    s.check("a member from before it", member.send().ErrorCode, 69, kauri=25)
    s.check("it leads again", classic.join().Leader, classic.id)
    classic.leave()
    member = Member(s).start(4)
    s.check("an empty group converts with its offsets", fetch_offset(s), 7)
    member.leave()
    s.check("and back", (Classic(s).join().ErrorCode, s.listed()[0][0], fetch_offset(s)), (0, "classic", 7))


def no_upgrade_with_user_data(s):
    s.begin(1)
    classic = Classic(s)
    classic.join()
    classic.sync([0], b"state")
    s.check("user data", Member(s).join(), 69)


def no_upgrade_of_other_protocols(s):
    s.begin(1)
    Classic(s, "connect").join()
    s.check("another protocol type", Member(s).join(), 69)


def other_types(s):
    s.begin(1)
    sharing = Member(s, "ShareGroupHeartbeat").start(1)
    s.check("a consumer in a share group", Member(s).join(), 69)
    s.check("a classic member", Classic(s).join().ErrorCode, 23)
    s.check("descriptions", [s.describe(it).ErrorCode for it in ["ConsumerGroupDescribe", "DescribeGroups"]], [69, 69])
    sharing.leave()
    s.check("it never converts", Member(s).join(), 69)
    s.check("deletion", s.delete(), 0)
    Member(s).start(1)
    s.check("a share consumer in a consumer group", sharing.join(), 69)
    s.check("its description", s.describe("ShareGroupDescribe").ErrorCode, 69)


STORIES = [configurations, malformed_heartbeats, reconciliation, rebalance_timeout, static_members, commits, assignors]
STORIES += [regular_expressions, migration, no_upgrade_with_user_data, no_upgrade_of_other_protocols, other_types]
