"""Databases, object stores and the schema registry, each on a free loopback port with a temporary directory.

Use them in `with`. A server owns its process and its directory, and leaves neither behind. `kill` is `kill -9`, and
`start` then brings it back with the same data and port. `need postgresql` and `need connect-servers` of .ci/tools
install the programs.
"""

import glob
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request

import psycopg
import pymysql

from harness import PASSWORD, TOOLS, cpu_seconds, free_port, peak_bytes, until
from harness.programs import run

PROGRAMS = TOOLS / "connect-servers"


def http(method, url, body=None, headers=None):
    """The status and the JSON of the response. The status is None if nothing responds."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"} | (headers or {}), method=method)
    try:
        response = urllib.request.urlopen(request, timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    except OSError:
        return None, None
    text = response.read()
    return response.status, json.loads(text) if text[:1] in (b"{", b"[") else text.decode()


def as_user(user):
    """The prefix of a command that refuses to run as root. It can still read programs below root's home."""
    capability = ["--inh-caps=+dac_override", "--ambient-caps=+dac_override"]
    return ["setpriv", f"--reuid={user}", "--regid=nogroup", "--clear-groups", *capability] if os.getuid() == 0 else []


class Server:
    """Subclasses provide `prepare()`, which returns the command, and `ready()`."""

    environment = {}
    process = None

    def __enter__(self):
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix=f"{type(self).__name__.lower()}-"))
        self.directory.chmod(0o777)
        self.port = free_port()
        try:
            self.command = [str(word) for word in self.prepare()]
            self.start()
            self.set_up()
        except BaseException:
            self.__exit__(*sys.exc_info())
            raise
        return self

    def __exit__(self, failure, *_):
        if self.process:
            self.kill()
            if failure:
                print(self.log_tail(), file=sys.stderr)
        shutil.rmtree(self.directory)

    def set_up(self):
        """Runs once, after the first start."""

    def start(self):
        with open(self.directory / "log", "ab") as log:
            self.process = subprocess.Popen(
                self.command, stdout=log, stderr=log, env=os.environ | self.environment, cwd=self.directory
            )

        def ready():
            assert self.process.poll() is None, f"{type(self).__name__} ended:\n{self.log()[-3000:]}"
            return self.ready()

        until(f"{type(self).__name__} is ready", ready, 300)

    def kill(self):
        if self.process.poll() is not None:
            return
        # PostgreSQL's children have sessions of their own. A stopped parent starts no new ones.
        self.process.send_signal(signal.SIGSTOP)
        lists = pathlib.Path(f"/proc/{self.process.pid}/task").glob("*/children")
        children = [int(pid) for file in lists for pid in file.read_text().split()]
        for pid in children:
            os.kill(pid, signal.SIGKILL)
        self.process.kill()
        self.process.wait()
        until("the children have ended", lambda: not any(map(is_running, children)))

    def back_up(self):
        """Copies the data as a snapshot of its volume would. Returns the function that goes back to it."""
        data, backup = self.directory / "data", self.directory / "backup"
        self.kill()
        run("cp", "-a", data, backup)
        self.start()

        def restore():
            self.kill()
            shutil.rmtree(data)
            backup.rename(data)
            self.start()

        return restore

    def log(self):
        return (self.directory / "log").read_text(errors="replace")

    def log_tail(self):
        return f"--- the end of the log of {type(self).__name__}\n{self.log()[-3000:]}"

    def cpu_seconds(self):
        return cpu_seconds(self.process.pid)

    def peak_mebibytes(self):
        return peak_bytes(self.process.pid) / 2**20


def is_running(pid):
    try:
        return pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


class Database(Server):
    """Has the database `shop` and the user `cdc`, whose password is PASSWORD. Subclasses provide `connect()`."""

    def sql(self, statement, parameters=None, **options):
        """Runs a statement on a new connection, and returns its rows."""
        with self.connect(**options) as connection, connection.cursor() as cursor:
            cursor.execute(statement, parameters)
            return list(cursor.fetchall()) if cursor.description else []


class Postgres(Database):
    """Debian's, or with `version` that of conda-forge. With a `primary` it is a standby, on the slot `standby`."""

    def __init__(self, version=None, primary=None, **settings):
        self.programs = TOOLS / f"postgresql-{version}/bin" if version else max(glob.glob("/usr/lib/postgresql/*/bin"))
        self.primary, self.settings = primary, {"wal_level": "logical", "max_replication_slots": 40, "max_wal_senders": 40, **settings}

    def prepare(self):
        programs, data = self.programs, self.directory / "data"
        self.url = f"postgres://cdc@127.0.0.1:{self.port}/shop"
        if self.primary:
            source = f"host={self.primary.directory} port={self.primary.port} user=postgres dbname=postgres"
            run(*as_user("nobody"), f"{programs}/pg_basebackup", "-d", source, "-D", data, "-c", "fast", "-RC", "-S", "standby")
        else:
            initdb = [f"{programs}/initdb", "--no-sync", "--encoding=UTF8", "--locale=C", "--username=postgres"]
            run(*as_user("nobody"), *initdb, "--auth-local=trust", "--auth-host=scram-sha-256", data)
        settings = [f"--{name}={value}" for name, value in self.settings.items()]
        listen = ["-h", "127.0.0.1", "-p", self.port, "-k", self.directory]
        return [*as_user("nobody"), f"{programs}/postgres", "-D", data, *listen, *settings]

    def connect(self, user="cdc", database="shop", **options):
        address = {"host": str(self.directory), "port": self.port}
        return psycopg.connect(**address, user=user, dbname=database, autocommit=True, **options)

    def ready(self):
        try:
            return self.sql("SELECT 1", user="postgres", database="postgres")
        except psycopg.OperationalError:
            return False

    def set_up(self):
        if self.primary:
            return
        for statement in f"CREATE ROLE cdc LOGIN REPLICATION PASSWORD '{PASSWORD}'", "CREATE DATABASE shop OWNER cdc":
            self.sql(statement, user="postgres", database="postgres")


class MySql(Database):
    def __init__(self, version=None):
        self.programs = TOOLS / f"mysql-{version}" if version else PROGRAMS

    def prepare(self):
        self.url = f"mysql://cdc@127.0.0.1:{self.port}/shop"
        mysqld = [self.programs / "bin/mysqld", "--no-defaults", "--user=root", f"--datadir={self.directory}/data"]
        run(*mysqld, "--initialize-insecure")
        listen = ["--bind-address=127.0.0.1", f"--port={self.port}", f"--socket={self.directory}/socket", "--mysqlx=OFF"]
        return [*mysqld, *listen, "--gtid-mode=ON", "--enforce-gtid-consistency=ON", "--binlog-row-metadata=FULL"]

    def connect(self, database="shop"):
        return pymysql.connect(unix_socket=f"{self.directory}/socket", user="root", database=database, autocommit=True)

    def ready(self):
        try:
            return self.sql("SELECT 1", database=None)
        except pymysql.OperationalError:
            return False

    def set_up(self):
        self.sql("CREATE DATABASE shop CHARACTER SET utf8mb4", database=None)
        self.sql(f"CREATE USER cdc IDENTIFIED BY '{PASSWORD}'")
        self.sql("GRANT ALL ON shop.* TO cdc")
        self.sql("GRANT REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO cdc")
        for table in "events_statements_summary_by_digest", "variables_by_thread":
            self.sql(f"GRANT SELECT ON performance_schema.{table} TO cdc")


class Minio(Server):
    """Has the bucket `lake`. The access key is `kauri`, and the secret key PASSWORD."""

    environment = {
        "MINIO_ROOT_USER": "kauri",
        "MINIO_ROOT_PASSWORD": PASSWORD,
        "MINIO_UPDATE": "off",
        "MINIO_CALLHOME_ENABLE": "off",
        "MINIO_BROWSER": "off",
    }

    def prepare(self):
        self.url = f"http://127.0.0.1:{self.port}"
        return [PROGRAMS / "bin/minio", "server", self.directory / "data", "--address", f"127.0.0.1:{self.port}"]

    def ready(self):
        return http("GET", f"{self.url}/minio/health/cluster")[0] == 200

    def set_up(self):
        self.files().create_dir("lake")

    def files(self):
        """The store as a file system of pyarrow."""
        import pyarrow.fs

        return pyarrow.fs.S3FileSystem(
            access_key="kauri", secret_key=PASSWORD, region="us-east-1", endpoint_override=self.url, allow_bucket_creation=True
        )

    def objects(self, prefix):
        """The bytes of the objects below `lake/<prefix>`, by name."""
        import pyarrow.fs

        files = self.files()
        listed = files.get_file_info(pyarrow.fs.FileSelector(f"lake/{prefix}", allow_not_found=True, recursive=True))
        return {one.path: files.open_input_file(one.path).read() for one in listed if one.is_file}


class OpenSearch(Server):
    def prepare(self):
        self.url = f"http://127.0.0.1:{self.port}"
        home = self.directory / "opensearch"
        shutil.copytree(PROGRAMS / "libexec/opensearch", home)
        for name in "plugins", "logs":
            (home / name).mkdir(exist_ok=True)
        run("chmod", "-R", "a+rwX", home)
        self.environment = {
            "OPENSEARCH_JAVA_HOME": str(PROGRAMS / "lib/jvm"),
            "OPENSEARCH_JAVA_OPTS": "-Xms512m -Xmx512m -XX:TieredStopAtLevel=1",
        }
        settings = {
            "discovery.type": "single-node",
            "network.host": "127.0.0.1",
            "http.port": self.port,
            "transport.port": free_port(),
            "cluster.routing.allocation.disk.threshold_enabled": "false",
        }
        return [*as_user("nobody"), home / "bin/opensearch", *(f"-E{name}={value}" for name, value in settings.items())]

    def ready(self):
        return http("GET", f"{self.url}/_cluster/health?wait_for_status=yellow&timeout=1s")[0] == 200

    def documents(self, index):
        """All documents of an index, by id."""
        http("POST", f"{self.url}/{index}/_refresh")
        found = {}
        status, page = http("POST", f"{self.url}/{index}/_search?scroll=1m", {"size": 5000})
        while status == 200 and page["hits"]["hits"]:
            found |= {hit["_id"]: hit["_source"] for hit in page["hits"]["hits"]}
            status, page = http("POST", f"{self.url}/_search/scroll", {"scroll": "1m", "scroll_id": page["_scroll_id"]})
        return found


class Registry(Server):
    """`kauri registry`. It is an administrator of the cluster, unless the flags have `--user`."""

    def __init__(self, cluster, *flags):
        self.cluster, self.flags = cluster, flags

    def prepare(self):
        self.url = f"http://127.0.0.1:{self.port}"
        access = ["--bootstrap", self.cluster.login_bootstrap] if "--user" in self.flags else self.cluster.admin()
        return ["kauri", "registry", "--listen", f"127.0.0.1:{self.port}", *access, *self.flags]

    def ready(self):
        return self.rest("GET", "/health")[0] == 200

    def rest(self, method, path, body=None, headers=None):
        """The status and the JSON of the response."""
        return http(method, self.url + path, body, headers)

    def kauri(self, words, *more, **options):
        """Runs a command with this registry, as an administrator of its cluster."""
        return self.cluster.kauri(words, *more, "--registry", self.url, **options)
