"""Security through Kauri's commands, Kafka's tools and Kafka UI."""

import re
import time

import pytest

from harness import free_port
from harness.programs import WORK, Program, execute, java, run, secret
from secure import HOST, PASSWORD, PASSWORD_MECHANISMS, REFUSED, SecureCluster, check, expect


def test_dev():
    running = Program("kauri", "dev", "--secure", "--port", "0", "--data-dir", WORK / "dev")
    running.until_output("Ctrl-C")
    lines = [line.strip() for _, line in running.lines]

    def shell(*beginnings):
        chosen = [line for line in lines if line.startswith(beginnings)]
        return execute("bash", "-eo", "pipefail", "-c", "\n".join(chosen or ["false"]))

    expect("dev --secure: the lines for kauri", shell("export ", "kauri "), "added user bob")
    expect("dev --secure: the line for kcat", shell("echo "))
    expect("dev --secure: the line for Python", shell("python3 "))
    properties = [line for line in lines if re.match(r"[a-z.]+=", line)]
    (WORK / "client.properties").write_text("\n".join(properties))
    consumer = java("jars java", "org.apache.kafka.tools.consumer.ConsoleConsumer", "--command-config", WORK / "client.properties")
    flags = "--topic greetings --from-beginning --max-messages 2 --bootstrap-server".split()
    expect("dev --secure: the lines for Java read both records", execute(*consumer, *flags, properties[0].split("=")[1]), "hello\nhello\n")


def test_commands():
    port, peer_port = free_port(), free_port()
    server = ["kauri", "server", "--node", 1, "--nodes", f"1={HOST}:{peer_port}", "--data-dir", WORK / "data"]
    everywhere = ["--listen", f"0.0.0.0:{port}", "--advertised", f"{HOST}:{port}"]
    expect("a node without a key does not listen beyond loopback", execute(*server, *everywhere, timeout=10), "insecure", 3)
    run("kauri", "key", "new", WORK / "open.key")
    expect("key new keeps a file that exists", execute("kauri", "key", "new", WORK / "open.key"), "exists", 3)
    (WORK / "open.key").chmod(0o644)
    result = execute(*server, "--listen", f"{HOST}:{port}", "--cluster-key", WORK / "open.key", timeout=10)
    expect("a key file that others can read is refused", result, "chmod 600", 2)

    with SecureCluster() as cluster:
        kauri = cluster.execute
        cluster.create("orders")
        file = secret("password", cluster.kauri("user add bob"))
        bob = ["--ca", cluster.ca, "--user", "bob", "--password-file", file]

        def produce(login, *more):
            return kauri("produce orders", *more, login=login, stdin="one\n")

        expect("user add refuses a user who exists", kauri("user add bob"), "exists", 1)
        expect("user list", kauri("user list"), r"bob +user +SCRAM-SHA-256, SCRAM-SHA-512\nkauri-admin +super user")
        expect("a user without rules cannot produce", produce(bob), "kauri acl allow", 1)
        expect("a user without rules cannot consume", kauri("consume orders --exit", login=bob), "kauri acl allow", 1)
        expect("a user cannot add users", kauri("user add eve", login=bob), "kauri acl allow", 1)
        expect("acl allow", kauri("acl allow bob --produce orders --consume orders"))
        for mechanism in PASSWORD_MECHANISMS:
            expect(f"produce with {mechanism}", produce(bob, "--mechanism", mechanism))
        expect("consume", kauri("consume orders --exit", login=bob), "^(one\n){3}$")
        expect("acl deny", kauri("acl deny bob --produce orders"))
        expect("a rule that denies wins at once", produce(bob), "kauri acl allow", 1)
        expect("acl list", kauri("acl list bob"), r"User:bob +Deny +Write +Topic orders")
        expect("acl remove", kauri("acl remove bob --produce orders --deny"), "removed rules: 1")
        expect("a removed rule is gone at once", produce(bob))
        expect("a host name in a rule is refused", kauri("acl deny bob --produce orders --host localhost"), "address", 1)
        expect("quota set", kauri("quota set bob --produce-bytes 50000"))
        expect("quota list", kauri("quota list"), "user bob +producer_byte_rate=50000")
        expect("quota remove", kauri("quota remove bob"))
        expect("quota list is empty", kauri("quota list --json"), r"^\[\]")

        password = cluster.kauri("user password bob")
        expect("the old password is refused", produce(bob), REFUSED, 1)
        file.write_text(password)
        expect("the new password works", produce(bob))
        admin = ["--user", "kauri-admin", "--password-file", secret("admin", cluster.kauri("user password"))]
        expect("kauri-admin logs in with the derived password", produce(["--ca", cluster.ca, *admin]))
        expect("user add --super", kauri("user add root --super --new-password-file", file))
        expect("a super user lists users", kauri("user list", login=[*bob[:3], "root", *bob[4:]]), "root +super user")

        other = SecureCluster()
        expect("hint without TLS", produce(["--plaintext"]), "--cluster-key FILE, or --ca", 1)
        expect("hint without a login", produce(["--ca", cluster.ca]), "--user NAME --password-file", 1)
        expect("hint with another CA", produce(["--ca", other.ca, *bob[2:]]), "--ca", 1)
        expect("hint with another cluster's key", produce(["--cluster-key", other.key]), "this cluster's", 1)
        expect("user remove", kauri("user remove bob"), "removed the password")
        expect("a removed user is refused", produce(bob), REFUSED, 1)
        expect("a removed user has no rules", kauri("acl list bob --json"), r"^\[\]")


@pytest.mark.full
def test_tools():
    with SecureCluster() as cluster:
        cluster.create("orders")
        jaas = f'ScramLoginModule required username="kauri-admin" password="{cluster.kauri("user password").strip()}";'
        (WORK / "admin.properties").write_text(
            f"security.protocol=SASL_SSL\nssl.truststore.type=PEM\nssl.truststore.location={cluster.ca}\n"
            f"sasl.mechanism=SCRAM-SHA-512\nsasl.jaas.config=org.apache.kafka.common.security.scram.{jaas}\n"
        )

        def tool(name):
            common = ["--bootstrap-server", cluster.bootstrap, "--command-config", WORK / "admin.properties"]
            return lambda flags: execute(*java("jars java", name), *common, *flags.split())

        acls, configs = tool("org.apache.kafka.tools.AclCommand"), tool("kafka.admin.ConfigCommand")
        user = "--entity-type users --entity-name alice"
        alice = ["--ca", cluster.ca, "--user", "alice", "--password-file", secret("password", "looking-glass")]

        def produce(*more, stdin="one\n"):
            return cluster.execute("produce orders --partition 0", *more, login=alice, stdin=stdin)

        both = "SCRAM-SHA-256=[iterations=8192,password=looking-glass],SCRAM-SHA-512=[password=looking-glass]"
        expect("kafka-configs adds a user with both mechanisms", configs(f"--alter {user} --add-config {both}"), "Completed")
        expect("kafka-acls --add --producer", acls("--add --allow-principal User:alice --producer --topic orders"))
        expect("kafka-acls --add --consumer", acls("--add --allow-principal User:alice --consumer --topic orders --group g"))
        for mechanism in PASSWORD_MECHANISMS:
            expect(f"that user produces with {mechanism}", produce("--mechanism", mechanism))
        listed = acls("--list")
        operations = sorted(re.findall(r"principal=User:alice, host=\*, operation=(\w+), permissionType=ALLOW", listed.text))
        check("kafka-acls --list", operations == ["CREATE", "DESCRIBE", "READ", "READ", "WRITE"], listed.text)

        def seconds_for_700_kb():
            command = ["kcat", "-P", "-b", cluster.bootstrap, "-t", "orders", "-p", 0]
            settings = f"security.protocol=SASL_SSL ssl.ca.location={cluster.ca} sasl.mechanism=PLAIN sasl.username=alice"
            settings += " sasl.password=looking-glass batch.size=20000 max.in.flight=1"
            started = time.monotonic()
            run(*command, *(f"-X{setting}" for setting in settings.split()), stdin=("x" * 999 + "\n") * 700)
            return time.monotonic() - started

        free = seconds_for_700_kb()
        expect("kafka-configs sets a quota", configs(f"--alter {user} --add-config producer_byte_rate=50000"), "Completed")
        # The bucket holds 500 kB. The other 200 kB take 4 s, less the last batch.
        limited = seconds_for_700_kb()
        check(f"50 kB/s slow kcat down: 700 kB in {limited:.1f} s, before in {free:.1f} s", 3.4 < limited < free + 8)
        described = r"producer_byte_rate=50000.*SCRAM-SHA-256=iterations=8192, SCRAM-SHA-512=iterations=4096"
        expect("kafka-configs describes the user", configs(f"--describe {user}"), described)
        expect("kafka-acls --remove", acls("--remove --force --allow-principal User:alice --producer --topic orders"))
        expect("the user cannot produce any more", produce(), "(?i)authoriz|not allowed", 1)
        expect("kafka-configs removes the user", configs(f"--alter {user} --delete-config SCRAM-SHA-256,SCRAM-SHA-512"), "Completed")
        expect("the user cannot log in any more", produce(), REFUSED, 1)


@pytest.mark.full
def test_kafka_ui():
    """The calls of Kafka UI, not the program. It shows quotas and edits ACLs only if it finds a version of 2.6 or more."""
    reads = {
        "nodes": "[1, 2, 3]",
        "version": "3.9-IV0",
        "deletes topics": "true",
        "features": "[group.version, kauri.version, share.version, transaction.version]",
        "shows ACLs": "true",
        "voters": "3",
        "replicas on disk": "3",
        "topics": "[__consumer_offsets, orders]",
        "cleanup policy": "delete",
        "earliest": "0",
        "latest": "2",
        "producers": "1",
        "groups": "[billing]",
        "group state": "Empty",
        "committed": "2",
        "quotas": "[{producer_byte_rate=50000.0}]",
        "messages": "[one, two]",
    }
    changes = {
        "Topic": ["create topic", "add partitions", "configure topic", "clear messages", "delete topic"],
        "Group": ["reset offsets", "delete group"],
        # A producer fails at InitProducerId if it may write nowhere.
        "Cluster": ["produce", "configure broker", "create ACL", "delete ACL", "set quota"],
    }
    refused = {name: f"{resource}AuthorizationException" for resource, names in changes.items() for name in names}
    with SecureCluster() as cluster:
        cluster.create("orders")
        cluster.kauri("produce orders --partition 0", stdin="one\ntwo\n")
        cluster.kauri("group reset-offsets billing --topic orders --to latest --yes")
        cluster.kauri("quota set carol --produce-bytes 50000")
        cluster.add_user("viewer")
        cluster.kauri("acl allow viewer --operation describe,describe-configs --topic * --group * --cluster")
        cluster.kauri("acl allow viewer --operation read --topic *")
        users = [
            ("viewer", PASSWORD, {"edits ACLs": "false"} | refused),
            ("kauri-admin", cluster.kauri("user password").strip(), {"edits ACLs": "true"} | dict.fromkeys(refused, "done")),
        ]
        for user, password, own in users:
            result = execute(*java("jars java", "KafkaUiCalls", user, password), env={"KAURI_BOOTSTRAP": cluster.bootstrap, "KAURI_CA": str(cluster.ca)})
            output = dict(line.split(": ", 1) for line in result.stdout.splitlines())
            for name, expected in (reads | own).items():
                check(f"Kafka UI's calls as {user}: {name}: {expected}", output.get(name) == expected, output.get(name, result.stderr))
