"""One cluster per test file, since starting one for every test would take longer than the tests."""

from collections.abc import Iterator

import pytest

from proxy.telemetry import span_export
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.processes import Mesh, cleaned, mesh


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    """A cluster of two client agents and one server, or as many servers as the file sets as ``SERVERS``."""
    with mesh(tmp_path_factory.mktemp("mesh"), getattr(request.module, "SERVERS", 1)) as stage:
        yield stage


@pytest.fixture
def lictor(cluster: Mesh) -> Iterator[Mesh]:
    """The module's cluster. Processes that a test starts on it are stopped after the test."""
    yield cluster
    cluster.end_backgrounds()
    cluster.revive()


@pytest.fixture
def stage(lictor: Mesh) -> Iterator[Mesh]:
    """The module's cluster for Envoy tests, cleared of rules from earlier tests."""
    need_envoy()
    with cleaned(lictor) as stage:
        yield stage


@pytest.fixture
def without_draining(lictor: Mesh) -> Iterator[None]:
    """A deregistration closes calls at once."""
    lictor.api().put("/v1/config", {"Kind": "mesh", "DrainTimeout": "0s"})
    yield
    lictor.revive()
    lictor.api().put("/v1/config", {"Kind": "mesh"})


@pytest.fixture
def quick_export(monkeypatch: pytest.MonkeyPatch) -> None:
    """Spans are exported at once."""
    monkeypatch.setattr(span_export, "EXPORT_S", 0.01)
