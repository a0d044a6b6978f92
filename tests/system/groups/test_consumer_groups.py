"""Facts about group configurations, and about consumer groups (KIP-848)."""

import struct

from group import Member, Transaction, settle
from harness.wire import RETRIABLE, Codec, Connection, until


def test_configurations(group):
    configs = group.cluster.group_configs(group.name)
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
        group.check(name, (configs[name].Value, configs[name].ConfigSource), (value, 5))
    for kind in ["consumer", "share"]:
        group.check("assignment interval", configs[f"{kind}.assignment.interval.ms"].Value, "1000", kauri="0")
    others = {name for name in configs if not name.startswith(("streams.", "kauri.")) and ".assign" not in name}
    group.check("no other names", others, set(defaults))

    def error(name, value):
        return group.cluster.configure(group.name, {name: value})

    refused = [("no.such.name", 1), ("share.delivery.count.limit", 1), ("share.delivery.count.limit", 11)]
    refused += [("consumer.session.timeout.ms", 60_001), ("consumer.heartbeat.interval.ms", 4999)]
    refused += [("share.record.lock.duration.ms", 60_001), ("share.partition.max.record.locks", 4001)]
    refused += [("share.auto.offset.reset", "by_duration:1h"), ("errors.deadletterqueue.topic.name", "__letters")]
    for name, value in refused:
        group.check(f"{name}={value}", error(name, value), 40)
    group.check("a short session", error("consumer.session.timeout.ms", 6000), 40, kauri=0)
    group.check("a short lock", error("share.record.lock.duration.ms", 1000), 40, kauri=0)
    group.check("dead letters without the prefix", error("errors.deadletterqueue.topic.name", "letters"), 0, kauri=40)
    group.check("a duration", error("share.auto.offset.reset", "by_duration:PT1H"), 0)
    group.begin(1)
    Member(group).start(1).leave()
    group.check("the group is deleted", group.delete(), 0)
    group.check("its configuration stays", group.cluster.group_configs(group.name)["share.auto.offset.reset"].ConfigSource, 8)
    resources = group.cluster.any.call("ListConfigResources", 1, ResourceTypes=[32]).ConfigResources
    group.check("and is listed", group.name in [it.ResourceName for it in resources], True)


def test_malformed_heartbeats(group):
    group.begin(1)
    group.check("no member id", Member(group).join(MemberId=""), 42)
    group.check("no rebalance timeout", Member(group).join(RebalanceTimeoutMs=-1), 42)
    group.check("no subscription", Member(group).join(SubscribedTopicNames=None), 42)
    group.check("no owned list", Member(group).join(TopicPartitions=None), 42)
    group.check("owned partitions", Member(group).join(TopicPartitions=[{"TopicId": group.topic, "Partitions": [0]}]), 42)
    group.check("-2 without instance id", Member(group).send(MemberEpoch=-2).ErrorCode, 42)
    group.check("unknown assignor", Member(group).join(ServerAssignor="none"), 112)
    group.check("unknown group", Member(group).send(MemberEpoch=1).ErrorCode, 69, kauri=25)
    group.check("its description", group.describe("ConsumerGroupDescribe").ErrorCode, 69)
    group.check("bad regex", Member(group).join(SubscribedTopicRegex="("), 128)
    Member(group).start(1)
    group.check("unknown member", Member(group).send(MemberEpoch=1).ErrorCode, 25)


def test_reconciliation(group):
    group.begin(4)
    first, second = Member(group).start(4), Member(group)
    group.check("listed", group.listed(), [("consumer", "consumer", "Stable")])
    group.check("nothing changed", first.heartbeat().Assignment, None)
    group.check("all fields", first.heartbeat(**first.joining | {"TopicPartitions": first.owned()}).Assignment is None, False)
    before = first.epoch
    second.join()
    first.wait_for(2, acknowledges=False)
    group.check("the epoch stays until the revocation", first.epoch, before)
    group.check("nothing is free", second.count(), 0)
    group.check("state", group.describe("ConsumerGroupDescribe").GroupState, "Reconciling")
    first.count()
    group.check("the epoch after it", first.epoch > before, True)
    lost = first.send(MemberEpoch=before, TopicPartitions=first.owned())
    group.check("a lost response", (lost.ErrorCode, lost.MemberEpoch), (0, first.epoch))
    everything = [{"TopicId": group.topic, "Partitions": [0, 1, 2, 3]}]
    group.check("the previous epoch with more", first.send(MemberEpoch=before, TopicPartitions=everything).ErrorCode, 110)
    group.check("a later epoch", first.send(MemberEpoch=first.epoch + 1).ErrorCode, 110)
    second.wait_for(2)
    group.check("each partition once", sorted(first.partitions() + second.partitions()), [0, 1, 2, 3])
    described = group.describe("ConsumerGroupDescribe")
    group.check("fenced members stay", (described.GroupState, described.AssignorName, len(described.Members)), ("Stable", "uniform", 2))
    group.check("and may rejoin", first.join(), 0)
    group.check("a group with members", group.delete(), 68)
    group.check("LeaveGroup", group.call("LeaveGroup", 5, Members=[{"MemberId": second.id}]).Members[0].ErrorCode, 0)
    first.wait_for(4)
    group.check("leave", (first.leave(), group.describe("ConsumerGroupDescribe").GroupState), (0, "Empty"))


def test_rebalance_timeout(group):
    group.begin(2)
    slow, other = Member(group, RebalanceTimeoutMs=2000).start(2), Member(group)
    other.join()
    group.eventually("no revocation", lambda: slow.heartbeat().ErrorCode, 25)
    other.wait_for(2)


def test_static_members(group):
    group.begin(2)
    first, second = Member(group, InstanceId="i").start(2), Member(group, InstanceId="i")
    group.check("the instance id is in use", second.join(), 111)
    group.check("its owner repeats the join", first.join(), 111, kauri=0)
    epoch = group.describe("ConsumerGroupDescribe").GroupEpoch
    group.check("static leave", first.send(MemberEpoch=-2, InstanceId="i").MemberEpoch, -2)
    group.check("successor", (second.join(), second.partitions()), (0, [0, 1]))
    group.check("same group epoch", group.describe("ConsumerGroupDescribe").GroupEpoch, epoch)
    group.check("the replaced member", first.send(InstanceId="i").ErrorCode, 82)


def commit(group, version, member_id, epoch, partitions, transaction=None, topic=None):
    partitions = [{"PartitionIndex": it, "CommittedOffset": 7} for it in partitions]
    topics = [{"Name": group.name, "TopicId": topic or group.topic, "Partitions": partitions}]
    request = {"MemberId": member_id, "GenerationIdOrMemberEpoch": epoch, "Topics": topics}
    api, request = ("TxnOffsetCommit", request | transaction.fields) if transaction else ("OffsetCommit", request)

    def errors():
        found = [it.ErrorCode for it in group.call(api, version, **request).Topics[0].Partitions]
        return found[0] not in RETRIABLE and found

    return until("a commit", errors)


def fetch_offset(group, **member):
    topics = [{"Name": group.name, "PartitionIndexes": [0]}]
    (described,) = group.call("OffsetFetch", 9, Groups=[{"GroupId": group.name, "Topics": topics} | member]).Groups
    return described.ErrorCode or described.Topics[0].Partitions[0].CommittedOffset


def test_commits(group):
    group.begin(2)
    member, other, transaction = Member(group).start(2), Member(group), Transaction(group)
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
            found = commit(group, version, member_id, epoch, partitions, within)
            group.check(f"{what}, version {version}", found, [error] * len(partitions))
    transaction.abort()
    group.check("version 8", commit(group, 8, member.id, member.epoch, [kept]), [35])
    group.check("unknown topic id", commit(group, 10, member.id, member.epoch, [0], topic=b"0123456789abcdef"), [100])
    group.check("fetch", fetch_offset(group, MemberId=member.id, MemberEpoch=member.epoch), 7)
    group.check("fetch with an older epoch", fetch_offset(group, MemberId=member.id, MemberEpoch=old), 113)
    group.check("fetch of an unknown member", fetch_offset(group, MemberId="nobody", MemberEpoch=1), 25)


def test_assignors(group):
    group.begin(3)
    other = group.cluster.create(group.name + "-other", 3)
    names = [group.name, group.name + "-other"]
    members = [Member(group, SubscribedTopicNames=names, ServerAssignor=it) for it in ["uniform", "range", "range"]]
    for member in members:
        member.join()

    def layout():
        return [member.count() == 2 and member.partitions() == member.assigned.get(other) for member in members]

    group.eventually("range keeps equal numbers together", layout, [True] * 3)
    group.check("most members win", group.describe("ConsumerGroupDescribe").AssignorName, "range")


def test_regular_expressions(group):
    group.begin(1)
    group.cluster.create(group.name + "-a-longer", 4)
    member = Member(group, SubscribedTopicNames=[], SubscribedTopicRegex=group.name + "(-.)?").start(1)
    group.cluster.create(group.name + "-b", 2)
    group.eventually("a new topic", member.count, 3)
    group.cluster.any.call("DeleteTopics", 5, TopicNames=[group.name + "-b"], TimeoutMs=30_000)
    group.eventually("a deleted topic", member.count, 1)
    group.grow(2)
    group.eventually("a grown topic", member.count, 2)
    member.heartbeat(SubscribedTopicRegex="")
    group.eventually("no regex", member.count, 0)


def embedded(name, **fields):
    return struct.pack(">h", 1) + Codec("ConsumerProtocol" + name, 1).encode(fields)


class Classic:
    def __init__(self, group, protocol_type="consumer"):
        self.group, self.protocol_type, self.id, self.generation, self.partitions = group, protocol_type, "", -1, []
        self.connection = Connection(group.cluster.coordinator(group.name))

    def call(self, api, version, **fields):
        fields |= {"GroupId": self.group.name, "MemberId": self.id, "GenerationId": self.generation}
        return self.connection.call(api, version, ProtocolType=self.protocol_type, **fields)

    def join(self):
        owned = [{"Topic": self.group.name, "Partitions": self.partitions}]
        protocols = [{"Name": "range", "Metadata": embedded("Subscription", Topics=[self.group.name], OwnedPartitions=owned)}]
        joined = self.call("JoinGroup", 9, SessionTimeoutMs=45_000, RebalanceTimeoutMs=60_000, Protocols=protocols)
        self.id, self.generation = joined.MemberId, joined.GenerationId
        return self.join() if joined.ErrorCode == 79 else joined

    def sync(self, partitions=None, user_data=None):
        topics = [{"Topic": self.group.name, "Partitions": partitions or []}]
        own = {"MemberId": self.id, "Assignment": embedded("Assignment", AssignedPartitions=topics, UserData=user_data)}
        synced = self.call("SyncGroup", 5, ProtocolName="range", Assignments=[own] if partitions else [])
        if synced.ErrorCode == 0:
            topics = Codec("ConsumerProtocolAssignment", 1).decode(synced.Assignment[2:]).AssignedPartitions
            self.partitions = sorted(partition for it in topics for partition in it.Partitions)
        return synced.ErrorCode

    def heartbeat(self):
        return self.call("Heartbeat", 4).ErrorCode

    def leave(self):
        return self.call("LeaveGroup", 5, Members=[{"MemberId": self.id}]).ErrorCode


def test_migration(group):
    group.begin(4)
    classic, member = Classic(group), Member(group)
    classic.join()
    classic.sync([0, 1, 2, 3])
    group.check("a classic group", group.describe("ConsumerGroupDescribe").ErrorCode, 69)
    group.check("upgrade", (member.join(), member.count()), (0, 0))
    members = {it.MemberId: (it.MemberType, it.MemberEpoch) for it in group.describe("ConsumerGroupDescribe").Members}
    group.check("generation becomes epoch", members[classic.id], (0, classic.generation))
    group.check("no longer classic", group.describe("DescribeGroups").ErrorCode, 69)
    group.check("nor in version 5", group.describe("DescribeGroups", 5).GroupState, "Dead")
    group.eventually("the classic member must reconcile", lambda: (member.count(), classic.heartbeat()), (0, 27))
    joined = classic.join()
    group.check("a join without a leader", (joined.ErrorCode, joined.Leader, joined.Members), (0, "", []))
    group.check("the server's assignment", (classic.sync(), len(classic.partitions)), (0, 2))
    group.check("it still owns all", member.count(), 0)
    group.check("it reports the revocation", (classic.join().ErrorCode, classic.sync(), classic.heartbeat()), (0, 0, 0))
    member.wait_for(2)
    group.check("each partition once", sorted(classic.partitions + member.partitions()), [0, 1, 2, 3])
    group.check("the classic member commits", commit(group, 8, classic.id, classic.generation, [0]), [0])
    member.leave()
    group.check("downgrade", (group.listed(), classic.heartbeat()), ([("classic", "consumer", "PreparingRebalance")], 27))
    group.check("a member from before it", member.send().ErrorCode, 69, kauri=25)
    group.check("it leads again", classic.join().Leader, classic.id)
    classic.leave()
    member = Member(group).start(4)
    group.check("an empty group converts with its offsets", fetch_offset(group), 7)
    member.leave()
    group.check("and back", (Classic(group).join().ErrorCode, group.listed()[0][0], fetch_offset(group)), (0, "classic", 7))


def test_no_upgrade_with_user_data(group):
    group.begin(1)
    classic = Classic(group)
    classic.join()
    classic.sync([0], b"state")
    group.check("user data", Member(group).join(), 69)


def test_no_upgrade_of_other_protocols(group):
    group.begin(1)
    Classic(group, "connect").join()
    group.check("another protocol type", Member(group).join(), 69)


def test_other_types(group):
    group.begin(1)
    share_member = Member(group, "ShareGroupHeartbeat").start(1)
    group.check("a consumer in a share group", Member(group).join(), 69)
    group.check("a classic member", Classic(group).join().ErrorCode, 23)
    group.check("descriptions", [group.describe(it).ErrorCode for it in ["ConsumerGroupDescribe", "DescribeGroups"]], [69, 69])
    share_member.leave()
    group.check("it never converts", Member(group).join(), 69)
    group.check("deletion", group.delete(), 0)
    Member(group).start(1)
    group.check("a share consumer in a consumer group", share_member.join(), 69)
    group.check("its description", group.describe("ShareGroupDescribe").ErrorCode, 69)
