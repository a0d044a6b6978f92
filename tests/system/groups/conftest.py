"""Every test of this directory runs on Kauri and on Apache Kafka."""

import pytest

from group import Group


@pytest.fixture(scope="module", params=["kauri", "kafka"])
def cluster(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def group(request, cluster):
    return Group(request.node.originalname, cluster)
