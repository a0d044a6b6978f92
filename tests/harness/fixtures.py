"""The fixtures, options and hooks of all tests. pytest.ini loads this module."""

import resource
import shutil
import signal

import pytest

from harness.clusters import Kafka, Kauri
from harness.programs import WORK, Program


def pytest_addoption(parser):
    parser.addoption("--full", action="store_true", help="use the full sizes, and also run the tests that are marked `full`")


def pytest_configure():
    # Some tests hold thousands of sockets.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    # After a timeout, the fixtures must still stop their processes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def pytest_collection_modifyitems(config, items):
    deselected = [item for item in items if item.get_closest_marker("full") and not config.getoption("full")]
    config.hook.pytest_deselected(items=deselected)
    items[:] = [item for item in items if item not in deselected]


def pytest_exception_interact(node, report):
    """Adds the logs of a failed test's fixtures to its report. After their teardown they have none."""
    fixtures = getattr(node, "funcargs", {}) if report.when != "teardown" else {}
    report.sections += [(name, it.log_tail()) for name, it in fixtures.items() if hasattr(type(it), "log_tail")]


@pytest.fixture(scope="session")
def full(pytestconfig):
    """Whether this is the full form of the check."""
    return pytestconfig.getoption("full")


@pytest.fixture(autouse=True)
def directory():
    """WORK, the working directory of all commands. After each test, its programs are killed and its files removed."""
    yield WORK
    while Program.started:
        Program.started.pop().kill()
    for path in WORK.iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()


@pytest.fixture(scope="module")
def kauri():
    """Three nodes with default settings, which the tests of a file share."""
    with Kauri() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def kafka():
    """Three brokers of Apache Kafka, which the tests of a file share."""
    with Kafka() as cluster:
        yield cluster
