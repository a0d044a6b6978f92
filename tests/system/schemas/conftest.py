import resource

import pytest

from harness.mirror import MirrorKauri
from harness.servers import Registry


def serve():
    with MirrorKauri(1) as cluster, Registry(cluster) as server:
        yield server
        assert "panicked" not in server.log(), server.log_tail()


@pytest.fixture
def registry():
    """An empty registry, on a `cluster` of one node."""
    yield from serve()


@pytest.fixture
def other():
    """A second one, on another cluster."""
    yield from serve()


@pytest.fixture(scope="module")
def shared():
    """One that the tests of a file share."""
    yield from serve()


@pytest.fixture
def many_files():
    """Lets the test open thousands of connections."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
