"""One node is enough for most tests of connectors."""

import pytest

from harness.clusters import Kauri


@pytest.fixture(scope="module")
def cluster():
    with Kauri(1) as cluster:
        yield cluster
