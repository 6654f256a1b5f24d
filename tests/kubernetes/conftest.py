"""Each file has a cluster of its own, and a fixture ``installed`` that installs Lictor on it."""

import os
from collections.abc import Iterator

import pytest

from tests.kubernetes.cluster import Cluster, missing_programs, running_cluster
from tests.kubernetes.site import Site


@pytest.fixture(scope="module")
def kubernetes() -> Iterator[Cluster]:
    if missing := missing_programs() + ([] if os.geteuid() == 0 else ["root"]):
        pytest.skip(f"needs {', '.join(missing)}")
    with running_cluster() as cluster:
        yield cluster


@pytest.fixture
def site(installed: Site, request: pytest.FixtureRequest) -> Iterator[Site]:
    failures = request.session.testsfailed
    yield installed
    if request.session.testsfailed > failures:
        print(installed.describe())
