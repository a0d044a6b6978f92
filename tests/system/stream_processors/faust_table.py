"""Faust counts the orders of each customer in a table, at least once."""

import os

import faust

application = faust.App(
    "counts",
    broker=[f"kafka://{address}" for address in os.environ["KAURI_BOOTSTRAP"].split(",")],
    datadir=f"{os.environ['KAURI_DIRECTORY']}/{os.environ['KAURI_INSTANCE']}",
    topic_partitions=4,
    broker_commit_interval=0.5,
    broker_heartbeat_interval=0.5,
    stream_recovery_delay=0,
)
totals = application.Table("totals", default=int)
counts = application.topic("counts")


@application.agent(application.topic("orders", key_type=str))
async def count(orders):
    async for customer, _ in orders.items():
        totals[customer] += 1
        await counts.send(key=customer, value=totals[customer])


application.main()
