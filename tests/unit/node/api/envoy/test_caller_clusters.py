"""The order in which an Envoy with a long drain time gets the clusters of its TCP callers, and loses them."""

from typing import Any

import msgspec
import pytest
from envoy.config.route.v3.route_pb2 import RouteConfiguration

from node.api.envoy import messages, tcp_admission, types
from node.api.envoy.caller_clusters import PREFIX, REMOVAL_DELAY_S
from node.api.envoy.session import Session
from node.backend.protocol.enforcement_rpcs import EnvoyDoubt
from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.rows.intention import Intention
from tests.support.envoy.fake_envoy import ALLOW, OTHER
from tests.support.envoy.xds import make_snapshot


class Envoy:
    """Subscribes to every resource, and responds only when a test says so."""

    def __init__(self) -> None:
        self.now = 0.0
        self.versions: dict[str, dict[str, str]] = {url: {} for url in types.PUSH_ORDER}
        self.failing: set[str] = set()
        self.unanswered: list[Any] = []
        self.connect(ALLOW, OTHER)
        self.follow()

    def connect(self, *intentions: Intention, **sections: Any) -> None:
        self.session = Session("backend-1-sidecar-proxy", clock=lambda: self.now)
        self.session.has_admission = True
        snapshot = make_snapshot(*intentions, upstreams=(), **sections)
        self.session.update(SidecarUpdate(version=1, **msgspec.structs.asdict(snapshot)))
        for url, versions in self.versions.items():
            self.session.request(messages.DeltaRequest(type_url=url, initial_resource_versions=versions))

    def step(self) -> set[str]:
        """ACK the previous responses, and return the names in the next ones."""
        for response in self.unanswered:
            self.session.request(messages.DeltaRequest(type_url=response.type_url, response_nonce=response.nonce))
        self.unanswered = self.session.responses()
        for response in self.unanswered:
            versions = self.versions[response.type_url]
            versions |= {row.name: row.version for row in response.resources}
            for name in response.removed_resources:
                del versions[name]
            for row in response.resources if response.type_url == types.ROUTES else ():
                hosts = RouteConfiguration.FromString(row.resource.value).virtual_hosts
                self.failing = {domain for host in hosts if host.name == "503" for domain in host.domains}
        return {row.name for response in self.unanswered for row in response.resources}

    def follow(self) -> None:
        self.step()
        while self.unanswered:
            self.step()

    def change(self, /, **sections: Any) -> None:
        self.session.update(SidecarUpdate(version=2, **sections))

    @property
    def clusters(self) -> set[str]:
        return {name for name in self.versions[types.CLUSTER] if name.startswith(PREFIX)}

    @property
    def closed(self) -> set[str]:
        return {name for name in self.clusters if name.rpartition("/")[2] in self.failing}


@pytest.fixture
def envoy() -> Envoy:
    return Envoy()


def own(**fields: Any) -> Any:
    return msgspec.structs.replace(make_snapshot().self, **fields)


def test_a_check_fails_only_after_the_next_cluster_is_ready_and_before_its_own_is_removed(envoy: Envoy) -> None:
    before = envoy.clusters
    assert (len(before), envoy.session.doubt) == (3, None)
    envoy.change(intentions=(OTHER,))
    first = envoy.step()
    assert len(envoy.clusters - before) == 1
    assert not any(map(tcp_admission.is_filter, first))
    assert not envoy.closed
    assert any(map(tcp_admission.is_filter, envoy.step()))
    closed = envoy.closed
    assert len(closed & before) == len(closed) == 2, "those of web and of the default chain"
    assert not envoy.session.is_inbound_settled
    envoy.now += 10 * REMOVAL_DELAY_S
    envoy.follow()
    assert closed < envoy.clusters, "the delay begins with the ACK"
    assert envoy.session.is_inbound_settled
    envoy.now += REMOVAL_DELAY_S
    envoy.follow()
    assert (len(envoy.clusters), envoy.clusters & closed, envoy.failing) == (2, set(), set())


def test_new_settings_keep_the_previous_clusters_until_their_callers_are_denied(envoy: Envoy) -> None:
    envoy.change(self=own(local_port=9001))
    envoy.follow()
    envoy.now += 10 * REMOVAL_DELAY_S
    envoy.follow()
    assert (len(envoy.clusters), envoy.closed) == (6, set())
    envoy.change(intentions=(OTHER,))
    envoy.follow()
    assert len(envoy.closed) == 4


def test_a_restarted_agent_closes_only_what_was_denied_meanwhile(envoy: Envoy) -> None:
    envoy.connect(ALLOW, OTHER)
    assert (envoy.step(), envoy.session.doubt) == (set(), None)
    envoy.connect(OTHER)
    envoy.follow()
    assert (len(envoy.closed), envoy.session.doubt) == (2, None)


@pytest.mark.parametrize("fields", [{"protocol": "http"}, {"plaintext_port": 9100}])
def test_calls_that_no_check_closes_stay_in_doubt(envoy: Envoy, fields: dict[str, Any]) -> None:
    for sidecar in (own(**fields), own()):
        envoy.change(self=sidecar)
        envoy.follow()
        assert envoy.session.doubt in (EnvoyDoubt.HTTP_STREAMS, EnvoyDoubt.CONNECTIONS)
    envoy.connect(ALLOW, OTHER)
    envoy.follow()
    assert envoy.session.doubt == EnvoyDoubt.CONNECTIONS


def test_only_callers_with_a_rule_for_an_instance_wait_for_the_handshake(envoy: Envoy) -> None:
    def waiting() -> list[bool]:
        filters = envoy.session._resources[types.EXTENSION]
        chains = envoy.session._resources[types.LISTENER][types.MESH_LISTENER]["filter_chains"]
        return ["upstream_connect_mode" in filters[chain["filters"][-1]["name"]]["typed_config"] for chain in chains]

    assert waiting() == [False, False, False]
    envoy.change(intentions=(ALLOW, OTHER, Intention("web-1", "backend", source_service="WEB", action="deny")))
    assert waiting() == [False, True, True], "api, web and the default chain"


@pytest.mark.parametrize("others", [(ALLOW, OTHER), (OTHER,)], ids=["alone", "with a denial"])
def test_a_handshake_admits_a_service_only_after_its_instances_are_told_apart(
    envoy: Envoy, others: tuple[Intention, ...]
) -> None:
    """Otherwise the service's denied instances reach the app through the default chain, and stay connected."""
    default_proxy = envoy.session._resources[types.LISTENER][types.MESH_LISTENER]["filter_chains"][-1]["filters"][-1]
    envoy.change(intentions=(*others, Intention("shop-1", "backend", source_service="shop", action="allow")))
    steps = [envoy.step() for _ in range(6)]

    def step_of(name: str) -> int:
        return next(number for number, names in enumerate(steps) if name in names)

    assert step_of(default_proxy["name"]) < step_of(types.INBOUND_TRUST_SECRET) <= step_of(types.MESH_LISTENER)
    assert envoy.session.is_inbound_settled
