"""Each fault of `kauri dev` is in force when its call returns, and has the effect that a real client should see."""

import json
import socket
import struct
import time
import uuid

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from harness import until
from harness.programs import Program, run
from harness.servers import http


class Dev:
    def __init__(self):
        self.program = Program("kauri", "dev", "--ephemeral", "--port", 0, "--json")
        self.program.until_output(r'^{.*"bootstrap"')
        addresses = json.loads(self.program.matches(r'^{.*"bootstrap".*')[0][0])
        self.bootstrap = addresses["bootstrap"]
        self.console = addresses["console"]
        self.config = {"bootstrap.servers": self.bootstrap, "metadata.recovery.strategy": "none"}
        self.kauri("topic create orders --partitions 1")

    def kauri(self, command, **options):
        return run("env", f"KAURI_BOOTSTRAP={self.bootstrap}", f"KAURI_CONSOLE={self.console}", "kauri", *command.split(), **options)

    def fault(self, command):
        return json.loads(self.kauri(f"fault {command} --json"))

    def fired(self, fault):
        return http("GET", f"{self.console}/api/faults/{fault['id']}")[1]["fired"]

    def send(self, value, topic="orders", config=None):
        """Returns the code of the error, or None."""
        errors = []
        producer = Producer(self.config | {"enable.idempotence": True} | (config or {}))
        producer.produce(topic, value, on_delivery=lambda error, _: errors.append(error and error.code()))
        assert producer.flush(90) == 0
        return errors[0]

    def stored(self, topic="orders"):
        return self.kauri(f"consume {topic} --offset earliest --exit").split()

    def leader(self, asked):
        return Producer({"bootstrap.servers": self.address(asked)}).list_topics("orders", 60).topics["orders"].partitions[0].leader

    def address(self, node):
        return self.bootstrap.split(",")[node - 1]

    def probe(self, node):
        """What becomes of an ApiVersions request."""
        request = struct.pack(">ihhih", 10, 18, 0, 1, -1)
        try:
            with socket.create_connection(self.address(node).split(":"), timeout=3) as connection:
                connection.sendall(request)
                return "responds" if connection.recv(4) else "refuses"
        except TimeoutError:
            return "hangs"
        except ConnectionError:
            return "refuses"


@pytest.fixture
def dev(directory):
    dev = Dev()
    yield dev
    dev.program.process.terminate()
    dev.program.wait()


@pytest.mark.parametrize("fault, effect", [("kill-node", "refuses"), ("hang-node", "hangs"), ("cut-off", "responds")])
def test_a_leader_fails_and_comes_back(dev, fault, effect):
    assert dev.send("one") is None
    leader = dev.leader(1)
    assert dev.fault(f"{fault} --topic orders")["node"] == leader
    assert dev.probe(leader) == effect
    other = leader % 3 + 1
    until("another node leads", lambda: dev.leader(other) not in (leader, -1))
    assert dev.send("two", config={"bootstrap.servers": dev.address(other)}) is None
    dev.fault(f"start-node --node {leader}")
    assert dev.probe(leader) == "responds"
    assert dev.stored() == ["one", "two"]


def test_a_cluster_comes_back_from_the_loss_of_all_nodes(dev):
    assert dev.send("one") is None
    for node in 1, 2, 3:
        dev.fault(f"kill-node --node {node}")
    dev.fault("clear")
    assert dev.fault("list") == {"faults": []}
    assert dev.stored() == ["one"]


def test_a_leader_moves(dev):
    for node in 3, 1, 2:
        assert dev.fault(f"move-leader --topic orders --node {node}")["node"] == node
        assert dev.leader(node) == node
    assert dev.fault("move-leader --topic orders")["node"] != 2


@pytest.mark.parametrize("fault", ["hang-node", "cut-off"])
def test_a_leader_moves_beside_any_faulty_node(dev, fault):
    for node in 1, 2, 3:
        dev.fault(f"{fault} --node {node}")
        dev.fault("fail --request Produce --topic orders")
        assert dev.fault("move-leader --topic orders")["node"] != node
        dev.fault("clear")


def test_only_the_selected_requests_fail_and_they_store_nothing(dev):
    fault = dev.fault("fail --request Produce --topic orders --client shop --count 2 --error INVALID_RECORD")
    shop = {"client.id": "shop"}
    assert dev.send("one") is None
    assert dev.send("other", "others", shop) is None
    assert dev.fired(fault) == 0
    for value in "refused", "x" * 900_000:
        assert dev.send(value, config=shop) == KafkaError.INVALID_RECORD
    assert dev.send("two", config=shop) is None
    assert dev.fired(fault) == 2
    assert dev.stored() == ["one", "two"]


def test_many_large_requests_fail_and_use_up_no_memory(dev):
    fault = dev.fault("fail --request Produce --count 400 --error NOT_ENOUGH_REPLICAS")
    assert dev.send("x" * 900_000, config={"retry.backoff.ms": 1, "retry.backoff.max.ms": 1}) is None
    assert dev.fired(fault) == 400
    assert len(dev.stored()) == 1


@pytest.mark.parametrize("fault", ["fail", "lose-response", "delay --by 300ms"])
@pytest.mark.parametrize("protocol, joins", [("classic", "JoinGroup SyncGroup"), ("consumer", "ConsumerGroupHeartbeat")])
def test_a_transaction_survives_a_fault_in_each_of_its_requests(dev, fault, protocol, joins):
    assert dev.send("one") is None
    kinds = f"{joins} Fetch InitProducerId Produce AddOffsetsToTxn TxnOffsetCommit EndTxn"
    faults = [dev.fault(f"{fault} --request {kind}") for kind in kinds.split()]
    consumer = Consumer(dev.config | {"group.id": "billing", "group.protocol": protocol, "auto.offset.reset": "earliest", "enable.auto.commit": False})
    consumer.subscribe(["orders"])
    order = until("the order", lambda: consumer.poll(1), 120)
    producer = Producer(dev.config | {"transactional.id": str(uuid.uuid4())})
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce("invoices", order.value())
    producer.send_offsets_to_transaction([TopicPartition("orders", 0, 1)], consumer.consumer_group_metadata(), 60)
    producer.commit_transaction(60)
    assert [it["request"] for it in faults if dev.fired(it) != 1] == []
    assert until("the invoice", lambda: dev.stored("invoices")) == ["one"]
    consumer.close()


def test_a_failed_commit_stores_nothing(dev):
    consumer = Consumer(dev.config | {"group.id": "billing"})
    dev.fault("fail --request OffsetCommit --topic orders --error GROUP_AUTHORIZATION_FAILED")
    with pytest.raises(KafkaException, match="GROUP_AUTHORIZATION_FAILED"):
        consumer.commit(offsets=[TopicPartition("orders", 0, 1)], asynchronous=False)
    assert consumer.committed([TopicPartition("orders", 0)], 60)[0].offset < 0


def test_a_delayed_request_is_executed_at_once(dev):
    dev.fault("delay --request Produce --by 2s")
    began = time.monotonic()
    assert dev.send("one") is None
    assert time.monotonic() - began >= 2
    dev.fault("delay --request Produce --by 1h")
    producer = Producer(dev.config)
    producer.produce("orders", "two")
    until("it is stored", lambda: "two" in dev.stored())
    assert producer.flush(0.5) == 1
    dev.fault("clear")
    assert producer.flush(20) == 0
    assert dev.stored() == ["one", "two"]


def test_a_wrong_request_is_refused(dev):
    mistakes = {
        "kill-node": "needs `node` or `topic`",
        "kill-node --node 4": "no node 4",
        "kill-node --topic absent": "create the topic",
        "kill-node --node 1 --request Produce": "no effect",
        "move-leader --topic orders --partition 1": "orders-1",
        "fail --request Product": "no request Product",
        "fail --request Metadata": "only these requests",
        "fail --request Produce --error OOPS": "no error OOPS",
        "delay --request Fetch": "--by",
    }
    for command, message in mistakes.items():
        dev.kauri(f"fault {command}", code=2, prints=message)
    assert dev.fault("list") == {"faults": []}
