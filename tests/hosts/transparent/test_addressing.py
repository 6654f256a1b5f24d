"""A call arrives where it was addressed and allowed, or fails. An allowed call to a healthy target arrives.

Each seed generates a mesh of real sidecars, and changes it several times. After each change, an app behind a
transparent proxy calls every target in every way. ``LICTOR_SEEDS=1,2,3`` selects other seeds.
"""

import json
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any, NamedTuple

import pytest

from tests.hosts import naming_apps
from tests.hosts.cluster import LICTOR
from tests.hosts.transparent.generated_mesh import APPS, SEEDS, Cluster
from tests.support.promises import PATIENCE_S
from tests.support.system.hosts import Network

LOOPBACK = "127.0.0.1"
OUTSIDE_PORTS = (7001, 7002)
OUTSIDE_NUMBERS = range(100, 140)
TAGS, PEER_TAG = ("primary", "replica"), "far"
LOCAL_SUFFIXES = ("consul", "dc1.consul.", "DC1.dc.lictor", "default.ns.default.ap.dc1.dc.consul", "alt.example")
PEER_SUFFIXES = ("eu.peer.consul", "default.ns.default.ap.eu.peer.consul")
Reply = tuple[str, str, int]
"""A backend's identity, and the address and port at which a call arrived."""


class Target(NamedTuple):
    """A way to name a server. Port 0 stands for an SRV lookup."""

    host: str
    port: int
    replies: frozenset[Reply]
    """The only ones that are right."""
    must_arrive: bool = True
    requested: str = ""
    """The ``Host`` or SNI, if it is not the host that is dialed."""
    style: str = naming_apps.HOST

    def is_violated_by(self, replies: list[Any]) -> bool:
        may_fail = not (self.must_arrive and self.replies)
        return any(tuple(reply) not in self.replies if reply else not may_fail for reply in replies)


@dataclass
class Instance:
    """An app with a sidecar. Unless it is transparent, it also accepts plaintext on its host's addresses."""

    id: str
    port: int
    tag: str
    is_transparent: bool
    in_maintenance: bool = False
    sidecar: subprocess.Popen[Any] | None = None

    @property
    def reply(self) -> Reply:
        return self.id, LOOPBACK, self.port  # only a sidecar connects to loopback


@dataclass
class Service:
    name: str
    cluster: Cluster
    protocol: str
    is_allowed: bool = True
    is_direct: bool = False
    tagged_address: str = ""
    instances: list[Instance] = field(default_factory=list)

    def replies(self, tag: str = "") -> frozenset[Reply]:
        usable = (item for item in self.instances if item.sidecar and not item.in_maintenance)
        return frozenset(item.reply for item in usable if self.is_allowed and tag in ("", item.tag))


@dataclass
class External:
    name: str
    protocol: str
    hosts: dict[str, int]
    """The entry's hosts, each with the last byte of an address that it covers."""
    port: int
    is_allowed: bool = True


class World:
    """Two peered clusters, a host outside the mesh, a terminating gateway, and the caller ``web``."""

    def __init__(self, network: Network) -> None:
        outside = network.add("outside")
        self.local, self.peer = (Cluster(network.add(name), outside.address) for name in ("local", "peer"))
        batch = "".join(f"address add 192.0.2.{number}/24 dev eth0\n" for number in OUTSIDE_NUMBERS)
        outside.run("ip", "-batch", "-", input=batch)
        outside.start(*APPS, "serve", "outside", *map(str, OUTSIDE_PORTS))
        outside.start(*APPS, "resolve", self.local.host.address)
        self.ports = count(9000)
        self.local.api("agent/service/register", {"Name": "web"})
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        command = *LICTOR, "connect", "-service-id", "web", "-transparent", "--", *APPS, "call"
        self._caller = self.local.start("web", *command, **pipes)
        self.local.start("egress", *LICTOR, "gateway", "-kind", "terminating", "egress")
        token = self.peer.api("peering/token", {"PeerName": "us"}, "POST")["PeeringToken"]
        self.local.api("peering/establish", {"PeerName": "eu", "PeeringToken": token}, "POST")
        self.peer.entry("exported-services", "default", Services=[{"Name": "*", "Consumers": [{"Peer": "us"}]}])

    def violations(self, targets: list[Target]) -> list[str]:
        assert self._caller.stdin
        assert self._caller.stdout
        self._caller.stdin.write(
            json.dumps([(item.host, item.port, item.requested, item.style) for item in targets]) + "\n"
        )
        line = next(line for line in self._caller.stdout if line.startswith(naming_apps.RESULT))
        results = zip(targets, json.loads(line.removeprefix(naming_apps.RESULT)), strict=True)
        return [
            f"{target.host}:{target.port} ({target.style} {target.requested}) "
            f"gave {replies}, not {sorted(target.replies)}"
            for target, replies in results
            if target.is_violated_by(replies)
        ]

    def check(self, targets: list[Target]) -> list[str]:
        """Wait for the last change to take effect, and return the violations that calls have from then on."""
        deadline = time.monotonic() + PATIENCE_S
        while found := self.violations(targets):
            if time.monotonic() > deadline:
                return found
        return self.violations(targets)


class SeededServices:
    """The services of one seed, and the model of what calls to them must do."""

    def __init__(self, world: World, seed: int) -> None:
        self.world, self.random, self.history = world, Random(seed), list[str]()
        choice, local, shared_port = self.random.choice, world.local, next(world.ports)
        numbers = self.random.sample(OUTSIDE_NUMBERS, 9)
        tagged = [f"192.0.2.{numbers.pop()}" for _ in range(2)]
        self.services = [Service(f"{name}{seed}", local, choice(("tcp", "http"))) for name in ("a", "b", "c")]
        self.services.append(Service(f"a{seed}", world.peer, "tcp"))  # named like a local one
        self.random.shuffle(sizes := [1, 1, 2])
        for position, (service, size) in enumerate(zip(self.services, (*sizes, 1), strict=True)):
            for tag in self.random.sample(TAGS, size) if service.cluster is local else [PEER_TAG]:
                is_transparent = position < 2 and (not service.instances or choice((True, False)))
                port = shared_port if is_transparent else next(world.ports)
                id = f"{service.name}-{service.cluster.host.name}-{tag}"
                service.instances.append(Instance(id, port, tag, is_transparent))
            if service.cluster is local:
                service.is_direct, service.tagged_address = self.random.random() < 0.75, choice(tagged)
        self.legacy = f"legacy{seed}", choice((shared_port, next(world.ports)))
        hosts = {f"h{number}.site{seed}.example": number for number in numbers[:2]}
        self.externals = [
            External(f"{name}{seed}", choice(("tcp", "http")), covered, port)
            for name, covered, port in (
                ("site", {**hosts, f"192.0.2.{numbers[2]}": numbers[2]}, OUTSIDE_PORTS[0]),
                ("admin", hosts, OUTSIDE_PORTS[1]),
                ("wild", {f"*.site{seed}.example": numbers[3]}, OUTSIDE_PORTS[0]),
            )
        ]
        self.unlisted = numbers[4:7]
        """The last bytes of addresses that no ``Destination`` covers."""
        self.externals[-1].protocol = "tcp"  # the only one that a wildcard supports

    def start(self) -> None:
        local, (legacy, port) = self.world.local, self.legacy
        local.api("agent/service/register", {"Name": legacy, "Port": port})
        local.start(legacy, *APPS, "serve", legacy, str(port))
        for service in self.services:
            self._write(service)
            tagged = {"virtual": {"Address": service.tagged_address}} if service.tagged_address else {}
            for item in service.instances:
                body = {"ID": item.id, "Port": item.port, "Tags": [item.tag], "TaggedAddresses": tagged}
                service.cluster.api("agent/service/register", {"Name": service.name, **body})
                if not item.is_transparent:
                    service.cluster.start(f"{item.id}-app", *APPS, "serve", item.id, str(item.port))
                self._start_sidecar(service, item)
            selected = {"Service": service.name, "Tags": [TAGS[0]]}
            if service.cluster is not local:
                selected = {"Service": service.name, "Tags": [PEER_TAG], "Failover": {"Targets": [{"Peer": "eu"}]}}
            name = f"{service.name}-{service.cluster.host.name}"
            local.api("query", {"Name": name, "Service": selected}, "POST")
        for external in self.externals:
            destination = {"Addresses": list(external.hosts), "Port": external.port}
            local.entry("service-defaults", external.name, Protocol=external.protocol, Destination=destination)
            local.intention(external.name, external.is_allowed)
        local.entry("terminating-gateway", "egress", Services=[{"Name": item.name} for item in self.externals])
        for service in self.services:
            for item in service.instances:
                service.cluster.wait_ready(item.id)

    def stop(self) -> None:
        for service in self.services:
            for item in service.instances:
                self._stop_sidecar(item)
                service.cluster.api(f"agent/service/deregister/{item.id}")
        for external in self.externals:
            self.world.local.api(f"config/service-defaults/{external.name}", method="DELETE")

    def _write(self, service: Service) -> None:
        direct = {"DialedDirectly": service.is_direct}
        service.cluster.entry("service-defaults", service.name, Protocol=service.protocol, TransparentProxy=direct)
        source = {} if service.cluster is self.world.local else {"Peer": "us"}
        service.cluster.intention(service.name, service.is_allowed, **source)

    def _start_sidecar(self, service: Service, item: Instance) -> None:
        app = ("-transparent", "--", *APPS, "serve", item.id, str(item.port)) if item.is_transparent else ()
        item.sidecar = service.cluster.start(item.id, *LICTOR, "connect", "-service-id", item.id, *app)

    def _stop_sidecar(self, item: Instance) -> None:
        if item.sidecar is not None:
            item.sidecar.terminate()
            item.sidecar.wait(PATIENCE_S)
            item.sidecar = None

    def changes(self) -> Iterator[None]:
        """Make one change of each kind to each service, in random order. Yields before and after each round."""
        kinds = {
            service.name + service.cluster.host.name: ["intention", "sidecar", "maintenance"]
            for service in self.services
        }
        for remaining in kinds.values():
            self.random.shuffle(remaining)
        yield
        for _ in range(3):
            changes = [(service, kinds[service.name + service.cluster.host.name].pop()) for service in self.services]
            chosen = [(service, kind, self.random.choice(service.instances)) for service, kind in changes]
            self.history = [f"{kind} of {item.id}" for _, kind, item in chosen]
            external = self.random.choice(self.externals)
            for is_undo in (False, True):
                for change in chosen:
                    self._toggle(*change)
                external.is_allowed = is_undo
                self.world.local.intention(external.name, is_undo)
                if not is_undo:
                    yield
            for service, _, item in chosen:
                service.cluster.wait_ready(item.id)

    def _toggle(self, service: Service, kind: str, item: Instance) -> None:
        if kind == "intention":
            service.is_allowed = not service.is_allowed
            self._write(service)
        elif kind == "maintenance":
            item.in_maintenance = not item.in_maintenance
            service.cluster.api(f"agent/service/maintenance/{item.id}?enable={str(item.in_maintenance).lower()}")
        elif item.sidecar is None:
            self._start_sidecar(service, item)
        else:
            self._stop_sidecar(item)

    def targets(self) -> Iterator[Target]:
        address, (legacy, legacy_port) = self.world.local.host.address, self.legacy
        direct = [(service, item) for service in self.services if service.is_direct for item in service.instances]
        for service in self.services:
            yield from self._names(service)
            if service.tagged_address:
                is_unique = sum(other.tagged_address == service.tagged_address for other in self.services) == 1
                replies = service.replies() if is_unique else frozenset()
                yield Target(service.tagged_address, OUTSIDE_PORTS[0], replies)
        for port in {item.port for _, item in direct}:
            there = [(service, item) for service, item in direct if item.port == port]
            is_one_service = len({service.name for service, _ in there}) == 1 and port != legacy_port
            replies = frozenset(
                item.reply for service, item in there if is_one_service and service.is_allowed and item.sidecar
            )
            yield Target(address, port, replies, len(there) == 1 and not there[0][1].in_maintenance)
        is_free = all(item.port != legacy_port for _, item in direct)
        yield Target(f"{legacy}.service.consul", legacy_port, frozenset({(legacy, address, legacy_port)}), is_free)
        for external in self.externals:
            allowed = {
                host.replace("*", f"h{number}"): {("outside", f"192.0.2.{number}", external.port)}
                for host, number in external.hosts.items()
            }
            if not any("*" in host for host in external.hosts):
                allowed[f"{external.name}.virtual.consul"] = set().union(*allowed.values())
            for host, answers in allowed.items():
                yield Target(host, external.port, frozenset(answers if external.is_allowed else ()))
        yield from self._other_hosts()

    def _other_hosts(self) -> Iterator[Target]:
        """Yield calls whose ``Host`` or SNI is that of a ``Destination``, but which dial something else."""
        site, _, wild = self.externals
        (first, one), (second, two), _ = site.hosts.items()
        ((wildcard, three),) = wild.hosts.items()
        under_wildcard, (bare, named, shared) = wildcard.replace("*", f"h{three}"), self.unlisted
        dialed = {f"192.0.2.{bare}": bare, f"h{named}.a.example": named}
        dialed |= {f"h{shared}.{domain}.example": shared for domain in "ab"}

        def arrival(number: int, is_allowed: bool = True) -> frozenset[Reply]:
            return frozenset({("outside", f"192.0.2.{number}", site.port)} if is_allowed else ())

        for style in (naming_apps.HOST, naming_apps.PROXY, naming_apps.SNI):
            for requested in (second, under_wildcard):
                for host, number in dialed.items():
                    yield Target(host, site.port, arrival(number), True, requested, style)
                if style != naming_apps.SNI or site.protocol == "tcp":
                    # A gateway does not rewrite another site's Host.
                    is_allowed = site.is_allowed and (site.protocol == "tcp" or requested == second)
                    yield Target(first, site.port, arrival(one, is_allowed), True, requested, style)
        yield Target(f"192.0.2.{two}", site.port, arrival(two, site.is_allowed), True, second)

    def _names(self, service: Service) -> Iterator[Target]:
        name, is_local = service.name, service.cluster is self.world.local
        port = service.instances[0].port  # where a call that bypasses the mesh is served
        for suffix in LOCAL_SUFFIXES if is_local else PEER_SUFFIXES:
            for lookup in ("service", "virtual", "connect"):
                yield Target(f"{name}.{lookup}.{suffix}", port, service.replies())
            yield Target(f"_{name}._tcp.service.{suffix}", 0, service.replies())
            for item in service.instances:
                yield Target(f"{item.tag}.{name}.service.{suffix}", item.port, service.replies(item.tag))
                yield Target(f"_{name}._{item.tag}.{suffix}", 0, service.replies(item.tag))
        yield Target(f"{name.upper()}.Service.{'consul' if is_local else PEER_SUFFIXES[0]}", 1, service.replies())
        query, replies = f"{name}-{service.cluster.host.name}", service.replies(TAGS[0] if is_local else "")
        yield Target(f"{query}.query.consul", port, replies)
        yield Target(f"_{query}._tcp.query.dc1.consul", 0, replies)
        if is_local:
            yield Target(f"{name}.cname.example", port, service.replies())


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    with Network() as network:
        yield World(network)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_call_arrives_where_it_was_addressed_or_fails(world: World, seed: int) -> None:
    mesh = SeededServices(world, seed)
    mesh.start()
    try:
        for _ in mesh.changes():
            violations = world.check(list(mesh.targets()))
            assert not violations, "\n".join((f"after changing {mesh.history}:", *violations))
    finally:
        mesh.stop()
