"""Bytewax counts the orders of each customer. It commits nothing, and without a recovery store it starts from the beginning."""

import os

from bytewax import operators
from bytewax.connectors.kafka import KafkaSink, KafkaSinkMessage, KafkaSource
from bytewax.dataflow import Dataflow
from bytewax.testing import run_main

BROKERS = os.environ["KAURI_BOOTSTRAP"].split(",")
CLIENT = {"metadata.recovery.strategy": "none"}


def count(total, order):
    total = (total or 0) + 1
    return total, KafkaSinkMessage(order.key, str(total))


flow = Dataflow("counts")
orders = operators.input("orders", flow, KafkaSource(BROKERS, ["orders"], add_config=CLIENT))
by_customer = operators.key_on("customer", orders, lambda order: order.key.decode())
counts = operators.key_rm("records", operators.stateful_map("count", by_customer, count))
operators.output("counts", counts, KafkaSink(BROKERS, "counts", add_config=CLIENT))
run_main(flow)
