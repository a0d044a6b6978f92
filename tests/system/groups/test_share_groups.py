"""Facts about share groups (KIP-932). Acquired records are compared as (first offset, last offset, delivery count)."""

import time
import uuid

from kafka.record import MemoryRecords

from group import Member, Transaction, settle
from harness.wire import until

GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
EARLIEST = {"share.auto.offset.reset": "earliest"}
LOCK_SECONDS = 15


class Session:
    """A share session for one partition. An acknowledgement is (first offset, last offset, type...)."""

    def __init__(self, group, partition=0):
        self.group, self.partition, self.id, self.epoch = group, partition, str(uuid.uuid4()), 0
        self.connection = group.leader(partition)

    def call(self, api, acknowledgements=(), epoch=None, **fields):
        batches = [{"FirstOffset": it[0], "LastOffset": it[1], "AcknowledgeTypes": it[2:]} for it in acknowledgements]
        partitions = [{"PartitionIndex": self.partition, "AcknowledgementBatches": batches}]
        request = {"GroupId": self.group.name, "MemberId": self.id, "Topics": [{"TopicId": self.group.topic, "Partitions": partitions}]}
        response = self.connection.call(api, 2, ShareSessionEpoch=self.epoch if epoch is None else epoch, **request | fields)
        if epoch is None and response.ErrorCode not in (122, 123):
            self.epoch += 1
        self.last = response.Responses[0].Partitions[0] if response.Responses else None
        return response.ErrorCode

    def fetch(self, records=500, mode=0, wait_ms=300):
        error = self.call("ShareFetch", MaxWaitMs=wait_ms, MinBytes=1, MaxRecords=records, BatchSize=records, ShareAcquireMode=mode)
        assert error == 0, f"the fetch got {error}"
        merged = []
        for it in self.last.AcquiredRecords if self.last else []:
            follows = merged and merged[-1][1:] == (it.FirstOffset - 1, it.DeliveryCount)
            merged.append((merged.pop()[0] if follows else it.FirstOffset, it.LastOffset, it.DeliveryCount))
        return merged

    def acquire(self, records=500, mode=0):
        return until("records", lambda: self.fetch(records, mode))

    def acknowledge(self, *acknowledgements, **fields):
        return self.call("ShareAcknowledge", acknowledgements, **fields) or self.last.ErrorCode


def share_member(group):
    return Member(group, "ShareGroupHeartbeat")


def queue(group, batches, configs=None):
    """Writes batches of these sizes to a topic with one partition, and returns a member that has it."""
    group.begin(1, EARLIEST | (configs or {}))
    for count in batches:
        group.produce(count)
    return share_member(group).start(1)


def start_and_lag(group):
    groups = [{"GroupId": group.name, "Topics": [{"TopicName": group.name, "Partitions": [0]}]}]
    (partition,) = group.call("DescribeShareGroupOffsets", 1, Groups=groups).Groups[0].Topics[0].Partitions
    return partition.StartOffset, partition.Lag


def alter(group, offset):
    topics = [{"TopicName": group.name, "Partitions": [{"PartitionIndex": 0, "StartOffset": offset}]}]
    response = group.call("AlterShareGroupOffsets", 0, Topics=topics)
    return response.ErrorCode or response.Responses[0].Partitions[0].ErrorCode


def delete_offsets(group):
    response = group.call("DeleteShareGroupOffsets", 0, Topics=[{"TopicName": group.name}])
    return response.ErrorCode or response.Responses[0].ErrorCode


def test_membership(group):
    group.begin(2)
    group.check("no subscription", share_member(group).join(SubscribedTopicNames=None), 42)
    group.check("no member id", share_member(group).join(MemberId=""), 42)
    members = [share_member(group) for _ in range(3)]
    for member in members:
        member.join()
    group.eventually("every member has a partition", lambda: all([member.count() for member in members]), True)
    group.check("every partition has a member", {it for member in members for it in member.partitions()}, {0, 1})
    group.check("listed", group.listed(), [("share", "share", "Stable")])
    group.check("described", len(group.describe("ShareGroupDescribe").Members), 3)
    group.check("unknown member", share_member(group).send(MemberEpoch=1).ErrorCode, 25)
    group.check("a later epoch", members[0].send(MemberEpoch=members[0].epoch + 5).ErrorCode, 110)
    group.check("leaves", [member.leave() for member in members[1:]], [0, 0])
    settle(members[:1], [2])


def test_sessions(group):
    queue(group, [5])
    session, other = Session(group), Session(group)
    group.check("no session", [session.call(api, epoch=1) for api in ["ShareFetch", "ShareAcknowledge"]], [122, 122])
    group.check("acknowledgements in an opening fetch", session.call("ShareFetch", [(0, 0, ACCEPT)], epoch=0), 42)
    group.check("ShareAcknowledge cannot open", session.acknowledge((0, 0, ACCEPT), epoch=0), 123)
    group.check("membership is not checked", session.acquire(), [(0, 4, 1)])
    group.check("wrong epoch", session.call("ShareFetch", epoch=99), 123)
    group.check("the session stays", session.acknowledge((0, 0, ACCEPT)), 0)
    session.epoch = 0
    group.check("a new session keeps the locks", (session.fetch(), session.acknowledge((1, 1, ACCEPT))), ([], 0))
    group.check("close", session.acknowledge((2, 2, ACCEPT), epoch=-1), 0)
    group.check("closing releases", other.acquire(), [(3, 4, 2)])
    group.check("closed", session.call("ShareFetch", epoch=session.epoch), 122)
    other.connection.socket.close()
    group.check("disconnecting releases", Session(group).acquire(), [(3, 4, 3)])


def test_acquisition(group):
    member = queue(group, [10, 10, 10])
    first, second = Session(group), Session(group)
    first.id = member.id
    group.check("mode 0 rounds up", first.acquire(12), [(0, 19, 1)])
    group.check("mode 1 is exact", second.acquire(3, mode=1), [(20, 22, 1)])
    group.check("the whole batch is sent", len(list(MemoryRecords(second.last.Records).next_batch())), 10)
    group.check("locked by another member", second.acknowledge((19, 20, ACCEPT)), 121)
    group.check("nothing changed", second.acknowledge((20, 20, RELEASE)), 0)
    group.check("unordered", first.acknowledge((5, 6, ACCEPT), (1, 2, ACCEPT)), 42)
    group.check("overlapping", first.acknowledge((1, 5, ACCEPT), (3, 6, ACCEPT)), 42)
    group.check("beyond the end", first.acknowledge((100, 101, ACCEPT)), 42)
    group.check("unknown type", first.acknowledge((1, 1, 9)), 42)
    group.check("wrong number of types", first.acknowledge((1, 3, ACCEPT, ACCEPT)), 42)
    group.check("a type for each", first.acknowledge((0, 3, ACCEPT, REJECT, GAP, RELEASE)), 0)
    group.check("lowest offsets first", second.acquire(1, mode=1), [(3, 3, 2)])
    group.check("below the start", first.acknowledge((0, 1, ACCEPT)), 0)
    member.leave()
    group.check("leaving releases nothing", first.acknowledge((4, 19, ACCEPT)), 0)


def test_attempts(group):
    queue(group, [8])
    session, found = Session(group), []
    for _ in range(5):
        found += session.acquire()
        session.acknowledge((*found[-1][:2], RELEASE))
    group.check("the last attempts are smaller", found, [(0, 7, 1), (0, 7, 2), (0, 7, 3), (0, 3, 4), (0, 0, 5)])
    group.check("no sixth", session.acquire(), [(1, 1, 5)])


def test_attempts_of_closing_sessions(group):
    queue(group, [1], {"share.delivery.count.limit": 2})
    for count in (1, 2):
        session = Session(group)
        group.check("closing raises the count", session.acquire(), [(0, 0, count)])
        session.acknowledge((0, 0, RELEASE), epoch=-1)
    group.check("closing uses up the attempts", Session(group).fetch(wait_ms=2000), [])


def test_no_bytes(group):
    queue(group, [2, 2])
    session = Session(group)
    session.acquire(2)
    group.check("a fetch of no bytes", session.call("ShareFetch", [(0, 1, ACCEPT)], MaxBytes=0, MaxRecords=500, BatchSize=500), 0)
    group.check("it acknowledges, and acquires nothing", (session.last.AcknowledgeErrorCode, session.last.AcquiredRecords), (0, []))


def test_locks(group):
    queue(group, [2], {"share.record.lock.duration.ms": 1000 * LOCK_SECONDS})
    session, other = Session(group), Session(group)
    session.acquire()
    acquired = time.monotonic()
    group.check("renewal without the flag", session.acknowledge((1, 1, RENEW)), 42)
    fetch_fields = {"IsRenewAck": True, "MaxRecords": 10, "MaxBytes": 1000}
    group.check("renewal in a fetch of records", session.call("ShareFetch", [(1, 1, RENEW)], epoch=session.epoch, **fetch_fields), 42)
    group.check("locked", other.fetch(wait_ms=500 * LOCK_SECONDS), [])
    group.check("renewal", session.acknowledge((1, 1, RENEW), IsRenewAck=True), 0)
    group.check("expiry wakes a fetch", other.fetch(wait_ms=2000 * LOCK_SECONDS), [(0, 0, 2)])
    group.check("after the lock's duration", LOCK_SECONDS - 2 < time.monotonic() - acquired < 1.5 * LOCK_SECONDS, True)
    group.check("too late, and in time", [session.acknowledge((it, it, ACCEPT)) for it in (0, 1)], [121, 0])


def test_renewal_disabled(group):
    queue(group, [1], {"share.renew.acknowledge.enable": "false"})
    session = Session(group)
    session.acquire()
    group.check("renewal", session.acknowledge((0, 0, RENEW), IsRenewAck=True), 121)


def test_read_committed(group):
    queue(group, [2], {"share.isolation.level": "read_committed"})
    session, transaction = Session(group), Transaction(group)
    group.produce(3, transaction=transaction)
    group.produce(2)
    group.check("up to the last stable offset", (session.acquire(), session.fetch()), ([(0, 1, 1)], []))
    transaction.abort()
    # Offset 7 is the marker. Kafka leaves it to the client, which reports a gap.
    group.check("aborted records are skipped", session.acquire(), [(5, 7, 1)], kauri=[(5, 6, 1)])


def test_start_at_latest(group):
    group.begin(1)
    group.produce(3)
    member, session = share_member(group).start(1), Session(group)
    group.produce(2)
    group.check("records since the assignment", [it for _ in range(5) for it in session.fetch()], [], kauri=[(3, 4, 1)])
    group.produce(1)
    group.check("records since the first fetch", session.acquire(), [(5, 5, 1)])
    group.grow(2)
    group.produce(2, partition=1)
    member.wait_for(2)
    group.check("an added partition starts at 0", Session(group, 1).acquire(), [(0, 1, 1)])


def test_start_by_duration(group):
    queue(group, [3], {"share.auto.offset.reset": "by_duration:PT1H"})
    group.check("young records", Session(group).acquire(), [(0, 2, 1)])


def test_deleted_records(group):
    queue(group, [5, 5])
    session = Session(group)
    session.acquire(5)
    session.acknowledge((0, 4, RELEASE))
    group.leader().call("DeleteRecords", 2, Topics=[{"Name": group.name, "Partitions": [{"Offset": 5}]}], TimeoutMs=30_000)
    group.check("the start follows the log", session.acquire(), [(5, 9, 1)])


def test_one_unfinished_record(group):
    queue(group, [50] * 4, {"share.partition.max.record.locks": 100})
    session, last = Session(group), 0
    acquired = session.acquire(50)
    while acquired:
        first, last, _ = acquired[0]
        session.acknowledge((max(first, 1), last, ACCEPT))
        acquired = session.fetch(50, wait_ms=2000)
    group.check("the last offset that is delivered", last, 99, kauri=199)


def test_offsets(group):
    group.begin(1)
    for _ in range(2):
        group.produce(5)
    group.check("altering creates the group", (alter(group, 2), group.listed()), (0, [("share", "share", "Empty")]))
    group.eventually("start and lag", lambda: start_and_lag(group), (2, 8))
    member, session = share_member(group).start(1), Session(group)
    group.check("it starts there", session.acquire(), [(2, 9, 1)])
    session.acknowledge((5, 6, ACCEPT))
    group.eventually("finished records are no lag", lambda: start_and_lag(group), (2, 6))
    group.check("with members", [alter(group, 0), delete_offsets(group), group.delete()], [68, 68, 68])
    session.acknowledge((2, 2, ACCEPT), epoch=-1)
    member.leave()
    group.check("beyond the end", (alter(group, 15), start_and_lag(group)), (0, (15, -5)), kauri=(0, (10, 0)))
    group.check("back", alter(group, 0), 0)
    member.start(1)
    group.check("the leader knows at once", Session(group).acquire() == [(0, 9, 1)], False, kauri=True)
    member.leave()
    group.check("without state", (delete_offsets(group), start_and_lag(group)), (0, (-1, -1)))
    group.check("deletion", (group.delete(), group.listed()), (0, []))


def dead_letters(group, topic):
    partitions = [{"Partition": 0, "PartitionMaxBytes": 1 << 20}]
    (found,) = group.leader(topic=topic).call("Fetch", 12, Topics=[{"Topic": topic, "Partitions": partitions}]).Responses
    return [record for batch in MemoryRecords(found.Partitions[0].Records or b"") for record in batch]


def test_dead_letters(group):
    topic = "dlq." + group.name
    group.cluster.create(topic, 1, {"errors.deadletterqueue.group.enable": "true"})
    configs = {"errors.deadletterqueue.topic.name": topic, "errors.deadletterqueue.copy.record.enable": "true"}
    queue(group, [], configs | {"share.delivery.count.limit": 2})
    group.produce(3, headers=[("own", b"header")])
    session = Session(group)
    session.acquire()
    session.acknowledge((0, 2, ACCEPT, REJECT, RELEASE))
    session.acquire()
    session.acknowledge((2, 2, RELEASE))
    group.eventually("rejected and exhausted", lambda: len(dead_letters(group, topic)), 2)
    found = sorted(dead_letters(group, topic), key=lambda it: dict(it.headers)["__dlq.errors.offset"])
    for letter, offset, count in zip(found, ["1", "2"], ["1", "2"]):
        headers = {name.removeprefix("__dlq.errors."): value.decode() for name, value in letter.headers}
        group.check("the record's own header", headers.pop("own", None), None, kauri="header")
        group.check("a message", bool(headers.pop("message")), True)
        group.check("headers", headers, {"topic": group.name, "partition": "0", "offset": offset, "group": group.name, "delivery.count": count})
        group.check("key and value", (letter.key, letter.value), (b"key", b"value"))


def test_dead_letters_without_a_topic(group):
    topic = "dlq." + group.name
    queue(group, [1], {"errors.deadletterqueue.topic.name": topic})
    session = Session(group)
    session.acquire()
    group.check("rejection", session.acknowledge((0, 0, REJECT)), 0)
    group.check("no second delivery", session.fetch(wait_ms=5000), [])
    group.check("the lag", start_and_lag(group)[1], 0, kauri=1)
    group.cluster.create(topic, 1, {"errors.deadletterqueue.group.enable": "true"})
    group.eventually("finished", lambda: start_and_lag(group)[1], 0)
    group.check("the letter, without key and value", [(it.key, it.value) for it in dead_letters(group, topic)], [], kauri=[(None, None)])
