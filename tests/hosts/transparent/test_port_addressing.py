"""The property of `test_addressing` for named ports: a call reaches the port that it dialed, or fails.

Calls run without a pause while instances come, go and are replaced under the same ID with other ports. After each
change, they must also reach every port that an instance serves.
"""

import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest

from tests.hosts import naming_apps
from tests.hosts.cluster import LICTOR
from tests.hosts.shells import Shell
from tests.hosts.transparent.generated_mesh import APPS, SEEDS, Cluster
from tests.support.promises import PATIENCE_S
from tests.support.system.hosts import Network

NUMBERS = {"http": 9000, "admin": 9001}
STANDBY_NUMBERS = {"http": 9201, "admin": 9200}
NAMES = {number: name for numbers in (NUMBERS, STANDBY_NUMBERS) for name, number in numbers.items()}
Layout = tuple[str, ...]
"""An instance's ports, the default one first. Without any, it has the number of ``http`` as its single ``Port``."""
BOTH, SWAPPED, ONLY_HTTP, UNNAMED = ("http", "admin"), ("admin", "http"), ("http",), ()


def ports(layout: Layout, numbers: dict[str, int] = NUMBERS) -> dict[str, Any]:
    if not layout:
        return {"Port": numbers["http"]}
    return {"Ports": [{"Name": name, "Port": numbers[name], "Default": name == layout[0]} for name in layout]}


@dataclass
class Instance:
    cluster: Cluster
    service: str
    tag: str
    mesh_port: int
    layout: Layout = BOTH
    sidecar: subprocess.Popen[Any] | None = None

    @property
    def id(self) -> str:
        return f"{self.service}-{self.tag}"

    @property
    def served(self) -> set[str]:
        return set(self.layout or ONLY_HTTP) if self.sidecar is not None else set()

    def run(self, layout: Layout, numbers: dict[str, int] = NUMBERS) -> None:
        """Register it with these ports, and start its sidecar unless that is running."""
        self.layout = layout
        body = {"Name": self.service, "ID": self.id, "Tags": [self.tag], **ports(layout, numbers)}
        self.cluster.api("agent/service/register", body)
        if self.sidecar is None:
            flags = "-service-id", self.id, "-public-port", str(self.mesh_port), "-drain", "0s"
            self.sidecar = self.cluster.start(self.id, *LICTOR, "connect", *flags)
            self.cluster.wait_ready(self.id)

    def stop(self) -> None:
        if self.sidecar is not None:
            self.sidecar.terminate()
            self.sidecar.wait(PATIENCE_S)
            self.sidecar = None

    def leave(self) -> None:
        self.stop()
        self.cluster.api(f"agent/service/deregister/{self.id}")


class World:
    """Two peered clusters, each with an app at all numbers, and the caller ``web``."""

    def __init__(self, network: Network) -> None:
        hosts = network.add("local"), network.add("peer")
        self.local, self.peer = (Cluster(host, host.address) for host in hosts)
        for cluster in (self.local, self.peer):
            cluster.start("app", *APPS, "serve", "app", *map(str, NAMES))
        token = self.peer.api("peering/token", {"PeerName": "us"}, "POST")["PeeringToken"]
        self.local.api("peering/establish", {"PeerName": "eu", "PeeringToken": token}, "POST")
        self.peer.entry("exported-services", "default", Services=[{"Name": "*", "Consumers": [{"Peer": "us"}]}])
        self.local.intention("*", True)
        self.web = Shell(self.local, "web", *APPS, "call")

    def reached(self, hosts: list[str]) -> dict[str, set[str]]:
        """Call both numbers of each host, and return the ports that answered. None may be another than was dialed."""
        calls = [(host, number) for host in hosts for number in NUMBERS.values()]
        results = self.web.ask([(host, number, "", naming_apps.HOST) for host, number in calls])
        reached: dict[str, set[str]] = {host: set() for host in hosts}
        for (host, number), replies in zip(calls, results, strict=True):
            arrivals = {NAMES[reply[2]] for reply in replies if reply}
            assert arrivals <= {NAMES[number]}, f"{host}:{number} reached {arrivals}"
            reached[host] |= arrivals
        return reached

    def expect(self, expected: dict[str, set[str]]) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while (reached := self.reached(list(expected))) != expected and time.monotonic() < deadline:
            pass
        assert reached == expected


class PortServices:
    """A service in each cluster, with two instances. The local one fails over to a standby with other defaults."""

    def __init__(self, world: World, seed: int) -> None:
        self.world = world
        self.random = Random(seed)
        self.name = f"api{seed}"
        self.protocol = ("tcp", "http")[seed // 2 % 2]
        # An unnamed port stands for the service's default, so it does not mix with a change of the default.
        self.other_layout = (UNNAMED, SWAPPED)[seed % 2]
        self.local = [Instance(world.local, self.name, f"v{number}", 22000 + number) for number in range(2)]
        self.remote = [Instance(world.peer, self.name, f"v{number}", 22000 + number) for number in range(2)]
        self.standby = Instance(world.local, f"standby{seed}", "v0", 22002)

    def start(self) -> None:
        local, name = self.world.local, self.name
        protocol = self.protocol
        for service in (name, self.standby.service, f"moved-{name}", f"split-{name}"):
            local.entry("service-defaults", service, Protocol=protocol)
        self.world.peer.entry("service-defaults", name, Protocol="http" if protocol == "tcp" else "tcp")
        self.world.peer.intention(name, True, Peer="us")
        for item in (*self.local, *self.remote):
            item.run(BOTH)
        self.standby.run(SWAPPED, STANDBY_NUMBERS)
        local.entry("service-resolver", name, Failover={"*": {"Service": self.standby.service}})
        local.entry("service-resolver", f"moved-{name}", Redirect={"Service": name})
        splits = [{"Weight": 50, "Service": service} for service in (name, self.standby.service)]
        if protocol == "http":
            local.entry("service-splitter", f"split-{name}", Splits=splits)

    def stop(self) -> None:
        for item in (*self.local, *self.remote, self.standby):
            item.stop()

    def expected(self) -> dict[str, set[str]]:
        name = self.name
        prefixes = ("", "moved-", "split-") if self.protocol == "http" else ("", "moved-")
        expected = {f"{prefix}{name}.virtual.consul": self.standby.served for prefix in prefixes}
        expected |= {f"{item.tag}.{name}.service.consul": item.served for item in self.local}
        expected[f"{name}.virtual.eu.consul"] = self.remote[0].served | self.remote[1].served
        return expected

    def changes(self) -> Iterator[str]:
        """Make one change at a time, and yield its description. One instance always stays registered."""
        for instances in self.random.sample((self.local, self.remote), 2):
            first, second = self.random.sample(instances, 2)
            first.leave()
            first.run(self.other_layout)
            yield "one instance was replaced"
            second.stop()
            yield "the other's sidecar stopped"
            second.leave()
            yield "the other left"
            for layout in self.random.sample((BOTH, ONLY_HTTP, self.other_layout), 3):
                first.run(layout)
                yield f"the ports became {layout} under a running sidecar"
            first.stop()
            yield "no sidecar is left"
            second.run(BOTH)
            yield "an instance returned"


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    with Network() as network:
        yield World(network)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_call_reaches_the_port_that_it_dialed_or_fails(world: World, seed: int) -> None:
    mesh = PortServices(world, seed)
    try:
        mesh.start()
        hosts = list(mesh.expected())
        changes = mesh.changes()
        change = "the start"
        with ThreadPoolExecutor(1) as pool:
            while change:
                print("after:", change)
                world.expect(mesh.expected())
                changing = pool.submit(next, changes, "")
                while not changing.done():
                    world.reached(hosts)
                change = changing.result()
    finally:
        mesh.stop()


def test_an_external_service_has_ports_and_their_intentions(world: World) -> None:
    local, host = world.local, "db.service.consul"

    def register(layout: Layout) -> None:
        service = {"Service": "db", **ports(layout)}
        local.api("catalog/register", {"Node": "far", "Address": world.peer.host.address, "Service": service})

    def restrict(action: str, *names: str) -> None:
        local.entry("service-intentions", "db", Sources=[{"Name": "web", "Action": action, "Ports": names}])

    register(BOTH)
    local.entry("service-defaults", "db", Ports=[{"Name": "admin", "Protocol": "http"}])
    local.entry("terminating-gateway", "egress", Services=[{"Name": "db"}])
    local.start("egress", *LICTOR, "gateway", "-kind", "terminating", "egress")
    local.wait_ready("egress")
    world.expect({host: {"http", "admin"}})
    for action, name, reached in (("deny", "http", "admin"), ("allow", "http", "http"), ("allow", "admin", "admin")):
        restrict(action, name)
        world.expect({host: {reached}})
        why = local.api("mesh/why?source=web&destination=db", method="GET")
        assert (why["Cause"] == "denied") == (reached != "http"), why["Text"]
    restrict("allow", *BOTH)
    world.expect({host: {"http", "admin"}})
    register(ONLY_HTTP)
    world.expect({host: {"http"}})
