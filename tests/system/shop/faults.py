"""What happens to the shop while it trades. After each fault the results must flow again without an operator."""

import contextlib
import json
import re
import time

from harness import until
from harness.programs import WORK, Program, passed, run
from system import SERVICES

BACKUPS = WORK / "backups"
# Longer than the sessions of Connect and Streams, so their tasks move.
OUTAGE_SECONDS = 15


class Namespaces:
    """A network namespace for each node, on one bridge. The caller has network and mount namespaces of its own."""

    def __init__(self):
        run("mount", "--mkdir", "-t", "tmpfs", "none", "/run/netns")
        self.ip("link set lo up", "link add switch address 02:00:00:00:00:fe type bridge", "address add 10.83.0.254/24 dev switch", "link set switch up")

    def ip(self, *commands, node=None):
        run("ip", *(["-n", f"node-{node}"] if node else []), "-batch", "-", stdin="\n".join(commands))

    def add_machine(self, node):
        self.ip(f"netns add node-{node}", f"link add port-{node} type veth peer name eth0 netns node-{node}", f"link set port-{node} master switch up")
        self.ip("link set lo up", f"address add 10.83.0.{node}/24 dev eth0", "link set eth0 up", node=node)
        return f"10.83.0.{node}", ["nsenter", f"--net=/run/netns/node-{node}"]

    @contextlib.contextmanager
    def cut(self, node, others):
        """Drops the node's packets to other nodes, or to the clients, which have the number 254."""
        self.ip(*(f"route add blackhole 10.83.0.{other}" for other in others), node=node)
        yield
        self.ip(*(f"route delete blackhole 10.83.0.{other}" for other in others), node=node)


class Faults:
    def __init__(self, shop):
        self.shop, self.backups = shop, 0

    def round(self, number):
        """Yields after each fault. Only round 0 kills the first instances, so that a leak in them has time to show."""
        shop, instance = self.shop, min(number, 1) + 1
        yield self.back_up()
        yield self.kill(f"node-{2 + number % 2 if number else 1}")
        for service in SERVICES:
            yield self.kill(f"{service}-{instance}")
        shop.database.kill()
        shop.database.start()
        yield self.recovered("PostgreSQL was killed")
        shop.database.sql(f"ALTER TABLE orders ADD coupon_{number} text")
        yield self.back_up()
        node, *peers = shop.founders[number % 3 :] + shop.founders[: number % 3]
        for whom, others in {"its peers": peers, "one peer": peers[:1], "everybody": [*peers, 254]}.items():
            with shop.network.cut(node, others):
                time.sleep(OUTAGE_SECONDS)
            yield self.recovered(f"node-{node} was cut off from {whom}")
        yield self.add_and_remove_node()

    def recovered(self, what):
        began = time.monotonic()
        self.shop.until_ready()
        self.shop.until_caught_up()
        passed(f"{what}; results are current {time.monotonic() - began:.0f} s later")

    def kill(self, name):
        self.shop.processes[name].kill()
        time.sleep(OUTAGE_SECONDS)
        self.shop.processes[name].start()
        self.recovered(f"{name} was killed")

    def add_and_remove_node(self):
        shop, machine = self.shop, self.shop.new_machine()
        node = machine["node"]
        shop.start_node(machine, "--join", shop.peers)
        shop.until_ready()
        shop.until("the new node has replicas", lambda: any(it["node"] == node and it["replicas"] >= 10 for it in json.loads(shop.kauri("node list --json"))))
        self.recovered(f"node-{node} has joined")
        shop.kauri(f"node remove {node}")
        shop.processes.pop(f"node-{node}").kill()
        self.recovered(f"node-{node} was removed")

    def restart_all(self):
        for name, process in self.shop.processes.items():
            if name.startswith("node-"):
                self.shop.kauri("node maintenance", name.removeprefix("node-"))
            process.restart()
            self.shop.until_ready()
        self.recovered("all processes were restarted in turn")

    def back_up(self):
        """The copy of the slot keeps the database's log from before the backup. The first attempt is killed."""
        shop, self.backups = self.shop, self.backups + 1
        shop.database.sql(f"SELECT pg_copy_logical_replication_slot('kauri_shop', 'backup_{self.backups}')")
        files = len(list(BACKUPS.rglob("*")))
        attempt = Program("kauri", "backup", "create", BACKUPS, *shop.admin())
        until("the backup writes", lambda: len(list(BACKUPS.rglob("*"))) > files + 5, interval=0.01, details=lambda: attempt)
        attempt.kill()
        shop.kauri("backup create", BACKUPS)
        if self.backups > 1:
            shop.database.sql(f"SELECT pg_drop_replication_slot('backup_{self.backups - 1}')")
        passed("a backup was killed and repeated")

    def restore(self):
        """Follows "After a restore of the cluster" in docs/guide/connect.md. The database is ahead of the backup."""
        shop, sql = self.shop, self.shop.database.sql
        self.back_up()
        now = shop.value("SELECT now_ms()")
        count = "SELECT count(DISTINCT record_partition) FROM revenue"
        partitions = shop.value(count)
        shop.until("all partitions have newer results", lambda: shop.value(f"{count} WHERE start_ms > {now}") == partitions)
        shop.lose_cluster()
        shop.form_cluster()
        shop.kauri("restore", BACKUPS)
        shop.start_services(*SERVICES)
        passed("the cluster was lost, and a new one is restored")

        def complaint(connector, pattern):
            return shop.until(f"{connector} reports `{pattern}`", lambda: re.search(pattern, shop.complaints(connector)))[0]

        complaint("shop", "changes are missing")
        shop.connect("PUT", "shop/stop")
        complaint("shop", "STOPPED|^$")
        sql("SELECT pg_drop_replication_slot('kauri_shop')")
        sql(f"SELECT pg_copy_logical_replication_slot('backup_{self.backups}', 'kauri_shop')")
        shop.connect("PATCH", "shop/config", {"warnings.clear": "restored"})
        shop.connect("PUT", "shop/resume")

        sql(complaint("customers", "UPDATE [^`]+"))
        mended = set()

        def mend_revenue():
            advice = re.findall(r"partition (\d+) is read from offset (\d+) on[^`]+`([^`]+)`", shop.complaints("revenue"))
            for partition, offset, statement in set(advice) - mended:
                sql(f"DELETE FROM revenue WHERE record_partition = {partition} AND record_offset >= {offset}; {statement}")
                shop.connect("POST", "revenue/restart")
            mended.update(advice)
            return len(mended) == partitions

        shop.until("each partition of revenue has stopped, and is mended", mend_revenue)
        self.recovered("the connectors have reported the restore, and their advice was followed")
