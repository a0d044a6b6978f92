"""Runs a shop on the whole platform, and compares its results with an SQL query over its source tables.

Ctrl-C ends the orders, and the comparison follows. See docs/guide/worked-system.md.

Examples:
  tests/system/shop/run                          until Ctrl-C
  tests/system/shop/run --faults --minutes 0     each fault once, as root
  tests/system/shop/run --faults --minutes 60
"""

import argparse
import contextlib
import itertools
import math
import pathlib
import signal
import sys
import threading
import time

import psycopg

from faults import Faults, Namespaces
from harness.programs import passed
from harness.servers import Postgres
from system import CONNECTORS, Loopback, Shop
from usage import Usage

RESULTS = {"revenue": "country, start_ms, orders, cents", "shipments": "*", "customers_copy": "*"}
TRADES_PER_SECOND = 10


class Database(Postgres):
    def prepare(self):
        # It must outlive a Ctrl-C.
        return ["setsid", *super().prepare()]


class Load(threading.Thread):
    """Calls each of `procedures` ten times a second, until there are none. No two transactions have the same time."""

    def __init__(self, database, orders_per_second):
        super().__init__(daemon=True)
        self.database, self.procedures = database, ["move_customer()", f"trade({math.ceil(orders_per_second / TRADES_PER_SECOND)})"]
        self.start()

    def run(self):
        while self.procedures:
            with contextlib.suppress(psycopg.OperationalError), self.database.connect() as connection:
                while self.procedures:
                    for procedure in self.procedures:
                        connection.execute(f"CALL {procedure}")
                        time.sleep(0.01)
                    time.sleep(-time.monotonic() % (1 / TRADES_PER_SECOND))
            time.sleep(0.2)


def compare(shop, load):
    print("The orders have ended. The comparison follows when the last window has closed, in about 20 s.", flush=True)
    # Only records advance the time of a stream, so customers go on moving until the last window has ended.
    load.procedures = load.procedures[:1]
    shop.until("the last window ends", lambda: shop.value("SELECT max(changed_ms) - (SELECT max(paid_ms) FROM payments) > 13000 FROM customers"))
    load.procedures = []
    load.join()
    for table, columns in RESULTS.items():
        found, expected = f"SELECT {columns} FROM {table}", f"TABLE expected_{table}"
        query = f"SELECT 'missing', * FROM ({expected} EXCEPT ALL {found}) it UNION ALL SELECT 'surplus', * FROM ({found} EXCEPT ALL {expected}) it"
        try:
            shop.until(f"{table} equals expected_{table}", lambda: not shop.database.sql(query))
        except AssertionError as failure:
            rows = shop.database.sql(f"{query} ORDER BY 3, 2")
            failure.add_note("\n".join([f"{len(rows)} rows differ:", *map(str, rows[:40])]))
            raise
        passed(f"{table} equals the query: {shop.value(f'SELECT count(*) FROM {table}')} rows")
    shop.until("no connector has a failure or a warning", lambda: not any(map(shop.complaints, CONNECTORS)))
    passed(f"the source has {shop.value('SELECT count(*) FROM orders')} orders and {shop.value('SELECT count(*) FROM payments')} payments")


def watch(shop, end):
    print(f"The console:  https://127.0.0.1:{shop.console_port}  (kauri-admin; `kauri user password --cluster-key {shop.key}`)")
    print(f"The cluster:  kauri topic list {' '.join(map(str, shop.admin()))}")
    print(f"Connect:      curl 'http://127.0.0.1:{shop.ports['connect'][0]}/connectors?expand=status'")
    print(f"The results:  psql -h {shop.database.directory} -p {shop.database.port} shop cdc -c 'TABLE revenue'", flush=True)
    with contextlib.suppress(KeyboardInterrupt):
        while time.monotonic() < end:
            time.sleep(10)
            shop.until_ready()
            passed(", ".join(f"{table}: {shop.value(f'SELECT count(*) FROM {table}')} rows" for table in ["orders", "shipments", "revenue"]))


def inject(faults, end):
    rounds = ((number, fault) for number in itertools.count() for fault in faults.round(number))
    next(number for number, _ in rounds if number > 0 and time.monotonic() >= end)
    faults.restart_all()


def main():
    parser = argparse.ArgumentParser("tests/system/shop/run", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False)
    parser.add_argument("--minutes", type=float, help="how long the shop trades; with --faults at least until each fault has happened")
    parser.add_argument("--rate", type=int, default=200, metavar="N", help="orders per second (200)")
    parser.add_argument("--faults", action="store_true", help="kill processes, cut links, add and remove nodes, restart all, and --restore")
    parser.add_argument("--restore", action="store_true", help="at the end, lose the cluster and go on from a backup")
    parser.add_argument("--output", type=pathlib.Path, metavar="DIR", help="for logs and plots (target/shop)")
    options = parser.parse_args()
    if options.rate < 1:
        parser.error("--rate must be at least 1")
    # An exception stops the processes; the default action would leave them running.
    for number in signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, lambda *_: sys.exit(1))
    options.output.mkdir(parents=True, exist_ok=True)
    network = Namespaces() if options.faults else Loopback()

    with Database() as database, Shop(database, network, options.output) as shop:
        shop.start()
        load, usage, faults = Load(database, options.rate), Usage(shop), Faults(shop)
        end = time.monotonic() + 60 * (options.minutes or 0)
        try:
            shop.until_caught_up()
            shop.shorten_internal_topics()
            passed(f"the shop trades; its logs are in {options.output}")
            if options.faults:
                inject(faults, end)
            else:
                watch(shop, math.inf if options.minutes is None else end)
            growth = list(usage.growth())
            if options.faults or options.restore:
                faults.restore()
            compare(shop, load)
        finally:
            usage.write(options.output)
    assert not growth, "\n".join(growth)
    passed(f"the plots are in {options.output / 'usage.png'}")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("interrupted before the results were compared")
