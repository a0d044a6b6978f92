"""The two clusters of a mirror or a restore, and the commands of `kauri mirror`.

A cluster's `bootstrap` allows everything without a login. If it is secure, `login_bootstrap` needs one.
"""

import json
import shlex

from harness import PASSWORD, free_port, until
from harness.clusters import Kafka, Kauri
from harness.programs import Program, java, run, secret


class MirrorKafka(Kafka):
    """One broker."""

    PROPERTIES = {
        "auto.create.topics.enable": "false",
        "offsets.topic.num.partitions": 2,
        "transaction.state.log.num.partitions": 2,
        "share.coordinator.state.topic.num.partitions": 2,
        "group.initial.rebalance.delay.ms": 0,
        "log.cleaner.backoff.ms": 200,
        "log.segment.delete.delay.ms": 100,
        "log.initial.task.delay.ms": 100,
    }

    def __init__(self, is_secure=False):
        self.login_bootstrap = f"127.0.0.1:{free_port()}"
        super().__init__(1, **self.PROPERTIES, **(self.security() if is_secure else {}))

    def security(self):
        return {
            "listeners": f"{{listeners}},SASL_PLAINTEXT://{self.login_bootstrap}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT",
            "sasl.enabled.mechanisms": "SCRAM-SHA-256,PLAIN",
            "listener.name.sasl_plaintext.plain.sasl.jaas.config": f'org.apache.kafka.common.security.plain.PlainLoginModule required user_mirror="{PASSWORD}";',
            "listener.name.sasl_plaintext.scram-sha-256.sasl.jaas.config": "org.apache.kafka.common.security.scram.ScramLoginModule required;",
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS",
        }

    def add_user(self, name):
        change = ["--alter", "--user", name, "--add-config", f"SCRAM-SHA-256=[password={PASSWORD}]"]
        run(*java("jars", "kafka.admin.ConfigCommand"), "--bootstrap-server", self.bootstrap, *change)

    def transport(self):
        return "security.protocol=SASL_PLAINTEXT"


class MirrorKauri(Kauri):
    def __init__(self, size=3, is_secure=False, **settings):
        if is_secure:
            # The launcher allocates one client port for each node, so the second listener takes another loopback address.
            settings |= {"listeners": ["CLIENT://127.0.0.1:{port}", "PLAINTEXT://127.0.2.1:{port}"], "allow_unencrypted": True}
        super().__init__(size, is_secure, group_initial_rebalance_delay_ms=0, console_listen="off", **settings)

    def set_up(self):
        super().set_up()
        if self.is_secure:
            self.bootstrap = self.login_bootstrap.replace("127.0.0.1", "127.0.2.1")
            self.kauri("acl allow ANONYMOUS --operation all --topic * --group * --transactional-id * --cluster")

    def transport(self):
        return f"security.protocol=SASL_SSL\nssl.truststore.type=PEM\nssl.truststore.location={self.ca}"


def client_properties(cluster, user, password=PASSWORD):
    """The configuration of a Java client, which the mirror reads too."""
    module = f'org.apache.kafka.common.security.scram.ScramLoginModule required username="{user}" password="{password}";'
    return f"{cluster.transport()}\nsasl.mechanism=SCRAM-SHA-256\nsasl.jaas.config={module}\n"


class Mirror:
    """The commands of `kauri mirror` between two clusters. With a `user`, they log in at the source."""

    def __init__(self, source, destination, user=None, password=PASSWORD):
        self.flags = [*destination.admin(), "--from", source.login_bootstrap if user else source.bootstrap]
        if user:
            self.flags += ["--from-config", secret(f"{user}-{password}.properties", client_properties(source, user, password))]

    def do(self, words, **options):
        return run("kauri", "mirror", *shlex.split(words), *self.flags, **options)

    def start(self, words="run"):
        return Program("kauri", "mirror", *shlex.split(words), *self.flags)

    def status(self):
        """The JSON of `status`, with topics and groups by name. It is empty while a cluster is down."""
        status = json.loads(self.do("status --json", code=None) or '{"topics": [], "groups": [], "security": []}')
        return status | {kind + "s": {it[kind]: it for it in status[kind + "s"]} for kind in ("topic", "group")}

    def until(self, what, condition):
        """Waits for a condition on the status, and returns that status."""

        def matching_status():
            return (status := self.status())["topics"] and condition(status) and status

        return until(what, matching_status, 90, 0.3, lambda: self.do("status", code=None))

    def catch_up(self):
        def is_complete(status):
            topics = all(it["state"] != "new" and it["lag"] == 0 and not it["remarks"] for it in status["topics"].values())
            return topics and all(it["offsets"] != "behind" for it in status["groups"].values())

        return self.until("all is copied", is_complete)
