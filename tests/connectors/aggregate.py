"""aggregate.py: the guide's pipeline from a table through kauri-streams into another table, under `kill -9`.

REVENUE names the program of client/streams/examples/revenue.rs. Without it, cargo builds that.
"""

import json
import os
import re
import subprocess

from servers import ROOT, Postgres, Server, Worker, documented, kauri
from tables import Orders, until_equal


class Revenue(Server):
    def __init__(self, cluster):
        self.environment = {"KAURI_SDK_BOOTSTRAP": cluster.bootstrap}

    def prepare(self):
        program = os.environ.get("REVENUE")
        if not program:
            build = ["cargo", "build", "--locked", "-p", "kauri-streams", "--example", "revenue", "--message-format=json"]
            messages = map(json.loads, subprocess.check_output(build, cwd=ROOT).splitlines())
            (program,) = [message["executable"] for message in messages if message.get("executable")]
        return [program, "state"]

    def ready(self):
        return True


def block(language, word):
    blocks = re.findall(rf"^```{language}\n(.*?)^```", (ROOT / "docs/guide/connect.md").read_text(), re.M | re.S)
    return next(text for text in blocks if word in text)


def main(cluster, database):
    assert block("rust", "fn revenue") in (ROOT / "client/streams/examples/revenue.rs").read_text()
    database.sql(block("sql", "revenue"))
    columns = [("customer", "", lambda r: f"customer {r.randrange(200)}"), ("cents", "", lambda r: r.randrange(100_000))]
    orders = Orders(database, columns=columns, exists=True, nulls=0)
    orders.change(10_000, "i")
    files = [database.directory / f"{name}.json" for name in ("sales", "revenue")]
    for file in files:
        file.write_text(json.dumps({"name": file.stem, "config": documented(file.stem, url=database.url)}))

    expected = lambda: database.sql("SELECT customer, count(*), sum(cents) FROM orders GROUP BY 1 ORDER BY 1")
    found = lambda: database.sql("SELECT * FROM revenue WHERE (orders, cents) <> (0, 0) ORDER BY 1")
    with Worker(cluster, "standalone", *files) as worker, Revenue(cluster) as application:
        until_equal("the sums of the snapshot", expected, found)
        for victim in application, worker, database:
            orders.change(3000)
            victim.kill()
            victim.start()
            orders.change(1000)
            until_equal(f"the sums after a kill of {type(victim).__name__}", expected, found)
    print(f"revenue equals GROUP BY for {len(expected())} customers and {len(orders.ids)} orders, after 12000 changes and 3 kills")


if __name__ == "__main__":
    with kauri() as cluster, Postgres() as database:
        main(cluster, database)
