"""Envoy dials a TCP app for exactly the callers that the built-in sidecar admits, although they send nothing."""

import json
import random
import socketserver
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import product
from pathlib import Path

import pytest
from msgspec.structs import replace

from cli.commands.connect.envoy import find_binary
from cli.commands.demo.stage import is_listening
from node.api.envoy import types
from node.api.envoy.callers import DEFAULT_CALLER, Caller, CallerChain
from node.api.envoy.resources import resources
from node.api.envoy.snapshot import Snapshot
from proxy.authz import compile_policy
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.intention import Intention
from raftstate.model.values.caller_name import caller_name
from raftstate.model.values.identity import Identity
from tests.support.apps.threads import serving
from tests.support.envoy.sidecars import GREETING, client_tls, first_words, need_envoy
from tests.support.envoy.static import static_bootstrap
from tests.support.envoy.xds import make_snapshot
from tests.support.nodes.dev_agent import running
from tests.support.ports import free_ports
from tests.support.promises import wait_until
from tests.support.trust.certs import TestCA

pytestmark = pytest.mark.slow

LONG = "tasks-keep-asking-for-a-service-with-a-long-name"
SERVICES = ("web", "WEB", "shop", LONG, LONG.upper())
INSTANCES = ("1", "12", "it's (50%), \\é")
CHAINS = (Caller("web", "1"), Caller("web", "12"), Caller("web", ""), Caller("WEB", ""), DEFAULT_CALLER)


class Greeter(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        self.server.calls += 1  # type: ignore[attr-defined]
        self.request.sendall(GREETING)


class Site:
    """The app, and the certificates of its callers."""

    def __init__(self, directory: Path) -> None:
        self.ca = TestCA()
        self.directory = directory
        self.server = socketserver.TCPServer(("127.0.0.1", 0), Greeter)
        self.server.calls = 0  # type: ignore[attr-defined]

    def snapshot(self, intentions: Sequence[Intention], revocations: Sequence[Revocation] = ()) -> Snapshot:
        own = replace(
            make_snapshot().self,
            trust_domain=self.ca.trust_domain,
            public_port=free_ports(1)[0],
            local_port=self.server.server_address[1],
        )
        sections = {"leaf": self.ca.leaf("backend", "backend-1"), "roots": (self.ca.root_pem,), "upstreams": ()}
        return make_snapshot(*intentions, self=own, revocations=tuple(revocations), **sections)

    @contextmanager
    def envoy(self, snapshot: Snapshot) -> Iterator[int]:
        chains = [CallerChain(caller, 0) for caller in CHAINS]
        own = resources(snapshot, chains, app_cluster_of=lambda _: types.LOCAL_APP)
        (file := self.directory / "envoy.json").write_text(json.dumps(static_bootstrap({"": own})))
        log = self.directory / f"{snapshot.self.public_port}.log"
        with running(find_binary(""), "--concurrency", "1", "--disable-hot-restart", "-c", str(file), log=log):
            wait_until(lambda: is_listening(snapshot.self.public_port), explain=log.read_text)
            yield snapshot.self.public_port


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    need_envoy()
    site = Site(tmp_path)
    with serving(site.server):
        yield site


def rule(service: str, instance: str, action: str) -> Intention:
    return Intention(instance or service, "backend", source_service=service if instance else "", action=action)


@pytest.mark.parametrize("seed", range(6))
def test_generated_rules_admit_the_same_callers(site: Site, seed: int) -> None:
    draw = random.Random(seed)
    sources = draw.sample(list(product(("web", "shop", LONG), ("", *INSTANCES))), 6)
    intentions = [rule(*source, draw.choice(("allow", "deny"))) for source in sources]
    intentions += [rule("*", "", "allow")] * (seed % 2)
    leaves = {caller: site.ca.leaf(*caller) for caller in product(SERVICES, INSTANCES)}
    one, other, third = draw.sample(sorted(leaves), 3)
    revocations = [
        Revocation("instance", one[1], one[0]),
        Revocation("serial", leaves[other].serial_number),
        Revocation("serial", leaves[third].serial_number[:15] + "*"),
    ][: seed % 4]
    revoked = (one, other, third)[: seed % 4]
    policy = compile_policy(intentions, False)
    with site.envoy(site.snapshot(intentions, revocations)) as port:
        for (service, instance), leaf in leaves.items():
            is_allowed = policy.decide(Identity(service, instance), "backend", "backend-1").allowed
            expected = GREETING if is_allowed and (service, instance) not in revoked else b""
            tls = client_tls(leaf, site.directory)
            assert first_words(port, tls) == expected, (service, instance, intentions)
            if service == "web":
                assert first_words(port, tls, caller_name(service, instance)) == expected, (instance, intentions)


@pytest.mark.parametrize(("listed", "others"), [("allow", "deny"), ("deny", "allow")])
def test_thousands_of_instances_have_rules(site: Site, listed: str, others: str) -> None:
    names = [f"_nomad-task-{number:036d}-group-web-web-9001" for number in range(3000)]
    snapshot = site.snapshot([rule("web", "", others), *(rule("web", name, listed) for name in names)])
    with site.envoy(snapshot) as port:
        calls_before = site.server.calls  # type: ignore[attr-defined]
        actions = {names[0]: listed, names[1234]: listed, names[-1]: listed, "unnamed": others}
        for (instance, action), has_name in product(actions.items(), (False, True)):
            tls = client_tls(site.ca.leaf("web", instance), site.directory)
            heard = first_words(port, tls, caller_name("web", instance) if has_name else None)
            assert heard == (GREETING if action == "allow" else b""), instance
        assert site.server.calls - calls_before == 2 * list(actions.values()).count("allow")  # type: ignore[attr-defined]
