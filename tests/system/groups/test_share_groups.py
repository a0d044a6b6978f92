"""Facts about share groups (KIP-932). Acquired records are compared as (first offset, last offset, delivery count)."""

import time
import uuid

from kafka.record import MemoryRecords

from story import Member, Transaction, settle
from wire import until

GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
EARLIEST = {"share.auto.offset.reset": "earliest"}
LOCK_SECONDS = 15


class Session:
    """A share session for one partition. An acknowledgement is (first offset, last offset, type...)."""

    def __init__(self, story, partition=0):
        self.story, self.partition, self.id, self.epoch = story, partition, str(uuid.uuid4()), 0
        self.connection = story.leader(partition)

    def call(self, api, acknowledgements=(), epoch=None, **fields):
        batches = [{"FirstOffset": it[0], "LastOffset": it[1], "AcknowledgeTypes": it[2:]} for it in acknowledgements]
        partitions = [{"PartitionIndex": self.partition, "AcknowledgementBatches": batches}]
        request = {"GroupId": self.story.name, "MemberId": self.id, "Topics": [{"TopicId": self.story.topic, "Partitions": partitions}]}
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


def sharing(s):
    return Member(s, "ShareGroupHeartbeat")


def queue(s, batches, configs=None):
    """Writes batches of these sizes to a topic with one partition, and returns a member that has it."""
    s.begin(1, EARLIEST | (configs or {}))
    for count in batches:
        s.produce(count)
    return sharing(s).start(1)


def start_and_lag(s):
    groups = [{"GroupId": s.name, "Topics": [{"TopicName": s.name, "Partitions": [0]}]}]
    (partition,) = s.call("DescribeShareGroupOffsets", 1, Groups=groups).Groups[0].Topics[0].Partitions
    return partition.StartOffset, partition.Lag


def alter(s, offset):
    topics = [{"TopicName": s.name, "Partitions": [{"PartitionIndex": 0, "StartOffset": offset}]}]
    response = s.call("AlterShareGroupOffsets", 0, Topics=topics)
    return response.ErrorCode or response.Responses[0].Partitions[0].ErrorCode


def delete_offsets(s):
    response = s.call("DeleteShareGroupOffsets", 0, Topics=[{"TopicName": s.name}])
    return response.ErrorCode or response.Responses[0].ErrorCode


def membership(s):
    s.begin(2)
    s.check("no subscription", sharing(s).join(SubscribedTopicNames=None), 42)
    s.check("no member id", sharing(s).join(MemberId=""), 42)
    members = [sharing(s) for _ in range(3)]
    for member in members:
        member.join()
    s.eventually("every member has a partition", lambda: all([member.count() for member in members]), True)
    s.check("every partition has a member", {it for member in members for it in member.partitions()}, {0, 1})
    s.check("listed", s.listed(), [("share", "share", "Stable")])
    s.check("described", len(s.describe("ShareGroupDescribe").Members), 3)
    s.check("unknown member", sharing(s).send(MemberEpoch=1).ErrorCode, 25)
    s.check("a later epoch", members[0].send(MemberEpoch=members[0].epoch + 5).ErrorCode, 110)
    s.check("leaves", [member.leave() for member in members[1:]], [0, 0])
    settle(members[:1], [2])


def sessions(s):
    queue(s, [5])
    session, other = Session(s), Session(s)
    s.check("no session", [session.call(api, epoch=1) for api in ["ShareFetch", "ShareAcknowledge"]], [122, 122])
    s.check("acknowledgements in an opening fetch", session.call("ShareFetch", [(0, 0, ACCEPT)], epoch=0), 42)
    s.check("ShareAcknowledge cannot open", session.acknowledge((0, 0, ACCEPT), epoch=0), 123)
    s.check("membership is not checked", session.acquire(), [(0, 4, 1)])
    s.check("wrong epoch", session.call("ShareFetch", epoch=99), 123)
    s.check("the session stays", session.acknowledge((0, 0, ACCEPT)), 0)
    session.epoch = 0
    s.check("a new session keeps the locks", (session.fetch(), session.acknowledge((1, 1, ACCEPT))), ([], 0))
    s.check("close", session.acknowledge((2, 2, ACCEPT), epoch=-1), 0)
    s.check("closing releases", other.acquire(), [(3, 4, 2)])
    s.check("closed", session.call("ShareFetch", epoch=session.epoch), 122)
    other.connection.socket.close()
    s.check("disconnecting releases", Session(s).acquire(), [(3, 4, 3)])


def acquisition(s):
    member = queue(s, [10, 10, 10])
    first, second = Session(s), Session(s)
    first.id = member.id
    s.check("mode 0 rounds up", first.acquire(12), [(0, 19, 1)])
    s.check("mode 1 is exact", second.acquire(3, mode=1), [(20, 22, 1)])
    s.check("the whole batch is sent", len(list(MemoryRecords(second.last.Records).next_batch())), 10)
    s.check("locked by another member", second.acknowledge((19, 20, ACCEPT)), 121)
    s.check("nothing changed", second.acknowledge((20, 20, RELEASE)), 0)
    s.check("unordered", first.acknowledge((5, 6, ACCEPT), (1, 2, ACCEPT)), 42)
    s.check("overlapping", first.acknowledge((1, 5, ACCEPT), (3, 6, ACCEPT)), 42)
    s.check("beyond the end", first.acknowledge((100, 101, ACCEPT)), 42)
    s.check("unknown type", first.acknowledge((1, 1, 9)), 42)
    s.check("wrong number of types", first.acknowledge((1, 3, ACCEPT, ACCEPT)), 42)
    s.check("a type for each", first.acknowledge((0, 3, ACCEPT, REJECT, GAP, RELEASE)), 0)
    s.check("lowest offsets first", second.acquire(1, mode=1), [(3, 3, 2)])
    s.check("below the start", first.acknowledge((0, 1, ACCEPT)), 0)
    member.leave()
    s.check("leaving releases nothing", first.acknowledge((4, 19, ACCEPT)), 0)


def attempts(s):
    queue(s, [8])
    session, found = Session(s), []
    for _ in range(5):
        found += session.acquire()
        session.acknowledge((*found[-1][:2], RELEASE))
    s.check("the last attempts are smaller", found, [(0, 7, 1), (0, 7, 2), (0, 7, 3), (0, 3, 4), (0, 0, 5)])
    s.check("no sixth", session.acquire(), [(1, 1, 5)])


def no_bytes(s):
    queue(s, [2, 2])
    session = Session(s)
    session.acquire(2)
    s.check("a fetch of no bytes", session.call("ShareFetch", [(0, 1, ACCEPT)], MaxBytes=0, MaxRecords=500, BatchSize=500), 0)
    s.check("it acknowledges, and acquires nothing", (session.last.AcknowledgeErrorCode, session.last.AcquiredRecords), (0, []))


def locks(s):
    queue(s, [2], {"share.record.lock.duration.ms": 1000 * LOCK_SECONDS})
    session, other = Session(s), Session(s)
    session.acquire()
    acquired = time.monotonic()
    s.check("renewal without the flag", session.acknowledge((1, 1, RENEW)), 42)
    asking = {"IsRenewAck": True, "MaxRecords": 10, "MaxBytes": 1000}
    s.check("renewal in a fetch of records", session.call("ShareFetch", [(1, 1, RENEW)], epoch=session.epoch, **asking), 42)
    s.check("locked", other.fetch(wait_ms=500 * LOCK_SECONDS), [])
    s.check("renewal", session.acknowledge((1, 1, RENEW), IsRenewAck=True), 0)
    s.check("expiry wakes a fetch", other.fetch(wait_ms=2000 * LOCK_SECONDS), [(0, 0, 2)])
    s.check("after the lock's duration", LOCK_SECONDS - 2 < time.monotonic() - acquired < 1.5 * LOCK_SECONDS, True)
    s.check("too late, and in time", [session.acknowledge((it, it, ACCEPT)) for it in (0, 1)], [121, 0])


def renewal_disabled(s):
    queue(s, [1], {"share.renew.acknowledge.enable": "false"})
    session = Session(s)
    session.acquire()
    s.check("renewal", session.acknowledge((0, 0, RENEW), IsRenewAck=True), 121)


def read_committed(s):
    queue(s, [2], {"share.isolation.level": "read_committed"})
    session, transaction = Session(s), Transaction(s)
    s.produce(3, transaction=transaction)
    s.produce(2)
    s.check("up to the last stable offset", (session.acquire(), session.fetch()), ([(0, 1, 1)], []))
    transaction.abort()
    # Offset 7 is the marker. Kafka leaves it to the client, which reports a gap.
    s.check("aborted records are skipped", session.acquire(), [(5, 7, 1)], kauri=[(5, 6, 1)])


def start_at_latest(s):
    s.begin(1)
    s.produce(3)
    member, session = sharing(s).start(1), Session(s)
    s.produce(2)
    s.check("records since the assignment", [it for _ in range(5) for it in session.fetch()], [], kauri=[(3, 4, 1)])
    s.produce(1)
    s.check("records since the first fetch", session.acquire(), [(5, 5, 1)])
    s.grow(2)
    s.produce(2, partition=1)
    member.wait_for(2)
    s.check("an added partition starts at 0", Session(s, 1).acquire(), [(0, 1, 1)])


def start_by_duration(s):
    queue(s, [3], {"share.auto.offset.reset": "by_duration:PT1H"})
    s.check("young records", Session(s).acquire(), [(0, 2, 1)])


def deleted_records(s):
    queue(s, [5, 5])
    session = Session(s)
    session.acquire(5)
    session.acknowledge((0, 4, RELEASE))
    s.leader().call("DeleteRecords", 2, Topics=[{"Name": s.name, "Partitions": [{"Offset": 5}]}], TimeoutMs=30_000)
    s.check("the start follows the log", session.acquire(), [(5, 9, 1)])


def one_unfinished_record(s):
    queue(s, [50] * 4, {"share.partition.max.record.locks": 100})
    session, last = Session(s), 0
    acquired = session.acquire(50)
    while acquired:
        first, last, _ = acquired[0]
        session.acknowledge((max(first, 1), last, ACCEPT))
        acquired = session.fetch(50, wait_ms=2000)
    s.check("the last offset that is delivered", last, 99, kauri=199)


def offsets(s):
    s.begin(1)
    for _ in range(2):
        s.produce(5)
    s.check("altering creates the group", (alter(s, 2), s.listed()), (0, [("share", "share", "Empty")]))
    s.eventually("start and lag", lambda: start_and_lag(s), (2, 8))
    member, session = sharing(s).start(1), Session(s)
    s.check("it starts there", session.acquire(), [(2, 9, 1)])
    session.acknowledge((5, 6, ACCEPT))
    s.eventually("finished records are no lag", lambda: start_and_lag(s), (2, 6))
    s.check("with members", [alter(s, 0), delete_offsets(s), s.delete()], [68, 68, 68])
    session.acknowledge((2, 2, ACCEPT), epoch=-1)
    member.leave()
    s.check("beyond the end", (alter(s, 15), start_and_lag(s)), (0, (15, -5)), kauri=(0, (10, 0)))
    s.check("back", alter(s, 0), 0)
    member.start(1)
    s.check("the leader knows at once", Session(s).acquire() == [(0, 9, 1)], False, kauri=True)
    member.leave()
    s.check("without state", (delete_offsets(s), start_and_lag(s)), (0, (-1, -1)))
    s.check("deletion", (s.delete(), s.listed()), (0, []))


def letters(s, topic):
    partitions = [{"Partition": 0, "PartitionMaxBytes": 1 << 20}]
    (found,) = s.leader(topic=topic).call("Fetch", 12, Topics=[{"Topic": topic, "Partitions": partitions}]).Responses
    return [record for batch in MemoryRecords(found.Partitions[0].Records or b"") for record in batch]


def dead_letters(s):
    topic = "dlq." + s.name
    s.cluster.create(topic, 1, {"errors.deadletterqueue.group.enable": "true"})
    configs = {"errors.deadletterqueue.topic.name": topic, "errors.deadletterqueue.copy.record.enable": "true"}
    queue(s, [], configs | {"share.delivery.count.limit": 2})
    s.produce(3, headers=[("own", b"header")])
    session = Session(s)
    session.acquire()
    session.acknowledge((0, 2, ACCEPT, REJECT, RELEASE))
    session.acquire()
    session.acknowledge((2, 2, RELEASE))
    s.eventually("rejected and exhausted", lambda: len(letters(s, topic)), 2)
    found = sorted(letters(s, topic), key=lambda it: dict(it.headers)["__dlq.errors.offset"])
    for letter, offset, count in zip(found, ["1", "2"], ["1", "2"]):
        headers = {name.removeprefix("__dlq.errors."): value.decode() for name, value in letter.headers}
        s.check("the record's own header", headers.pop("own", None), None, kauri="header")
        s.check("a message", bool(headers.pop("message")), True)
        s.check("headers", headers, {"topic": s.name, "partition": "0", "offset": offset, "group": s.name, "delivery.count": count})
        s.check("key and value", (letter.key, letter.value), (b"key", b"value"))


def dead_letters_without_a_topic(s):
    topic = "dlq." + s.name
    queue(s, [1], {"errors.deadletterqueue.topic.name": topic})
    session = Session(s)
    session.acquire()
    s.check("rejection", session.acknowledge((0, 0, REJECT)), 0)
    s.check("no second delivery", session.fetch(wait_ms=5000), [])
    s.check("the lag", start_and_lag(s)[1], 0, kauri=1)
    s.cluster.create(topic, 1, {"errors.deadletterqueue.group.enable": "true"})
    s.eventually("finished", lambda: start_and_lag(s)[1], 0)
    s.check("the letter, without key and value", [(it.key, it.value) for it in letters(s, topic)], [], kauri=[(None, None)])


STORIES = [membership, sessions, acquisition, attempts, no_bytes, locks, renewal_disabled, read_committed, start_at_latest]
STORIES += [start_by_duration, deleted_records, one_unfinished_record, offsets, dead_letters, dead_letters_without_a_topic]
