"""Quix Streams counts the orders of each customer in windows of ten seconds. The argument is its guarantee."""

import os
import sys

from quixstreams import Application

CLIENT = {"metadata.recovery.strategy": "none"}
application = Application(
    os.environ["KAURI_BOOTSTRAP"],
    consumer_group="counts",
    auto_offset_reset="earliest",
    processing_guarantee=sys.argv[1],
    commit_interval=0.2,
    state_dir=f"{os.environ['KAURI_DIRECTORY']}/{os.environ['KAURI_INSTANCE']}",
    consumer_extra_config=CLIENT | {"heartbeat.interval.ms": 500},
    producer_extra_config=CLIENT,
)
orders = application.topic("orders", timestamp_extractor=lambda order, *_: order["time"])
application.dataframe(orders).tumbling_window(10_000).count().current().to_topic(application.topic("counts"))
application.run()
