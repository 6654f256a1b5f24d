"""Several federated datacenters on this machine. Each is an ordinary local cluster in a subdirectory of its own."""

import base64
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from cli.errors import CliError, UsageError, UserFacingError
from cli.local.cluster.layout import FEDERATION_KEY, RPC_PORT, Layout, Plan, write_plan
from cli.local.cluster.node_faults import READY_TIMEOUT_S
from cli.local.cluster.ownership import remove
from cli.local.cluster.processes import RUNNING
from cli.local.cluster.signals import uninterrupted
from cli.local.cluster.supervisor import Supervisor
from node.waiting import polls
from raftstate.model.values.address import host_port
lazy from node.api.client.results import LinkStatus
lazy from node.host.files import write_private

DATACENTERS_MAX = 5
PORT_STEP = 1000
"""Each datacenter's ports are this far above the previous one's."""

Target = tuple[Supervisor, str]
"""A node, and the supervisor of its datacenter."""


def plans_of(first: Plan, count: int) -> list[Plan]:
    """Return the plans of ``dc1`` to ``dcN``. Raises :class:`UsageError`."""
    if not 1 <= count <= DATACENTERS_MAX:
        raise UsageError(f"-datacenters must be from 1 to {DATACENTERS_MAX}")
    host = "::1" if first.ipv6 else "127.0.0.1"
    join = tuple(host_port(host, RPC_PORT + first.port_offset + n) for n in range(first.servers))
    return [
        replace(first, datacenter=f"dc{n + 1}", port_offset=first.port_offset + n * PORT_STEP, join=join if n else ())
        for n in range(count)
    ]


def write_plans(layout: Layout, plans: Sequence[Plan]) -> None:
    """Write each datacenter's file, and the key that they share."""
    with uninterrupted():
        for plan in plans:
            write_plan(Layout(layout.directory / plan.datacenter), plan)
        write_private(layout.directory / FEDERATION_KEY, base64.b64encode(os.urandom(32)) + b"\n")


def remove_all(layout: Layout, remove_one: Callable[[Layout], bool] = remove) -> bool:
    """Delete what the datacenters have created, and return whether there was anything."""
    datacenters = layout.datacenters.values()
    is_generated = any(datacenter.is_generated for datacenter in datacenters)
    removed = [remove_one(datacenter) for datacenter in datacenters]
    if is_generated:
        (layout.directory / FEDERATION_KEY).unlink()
    with suppress(OSError):  # the user keeps other files there
        layout.directory.rmdir()
    return any(removed)


class Datacenters:
    """The supervisors of a local federation. A node is named ``NODE.DATACENTER``, as in ``members -wan``."""

    def __init__(self, layout: Layout, token: str = "", datacenters: Mapping[str, Layout] | None = None) -> None:
        self.layout = layout
        datacenters = datacenters or layout.datacenters
        self.supervisors = {name: Supervisor(item, token=token) for name, item in datacenters.items()}

    def find_all(self, words: Iterable[str]) -> list[Target]:
        """Resolve ``DATACENTER`` to all its nodes, and ``NODE.DATACENTER`` as `Supervisor.find` does."""
        targets: list[Target] = []
        for word in words:
            node, _, name = word.rpartition(".")
            if (supervisor := self.supervisors.get(name)) is None:
                names = ", ".join(self.supervisors)
                raise UsageError(f"{word!r} must be a datacenter ({names}) or NODE.DATACENTER, such as leader.dc1")
            targets += [(supervisor, item) for item in ([supervisor.find(node)] if node else supervisor.names)]
        return list(dict.fromkeys(targets))

    def partition(self, isolated: Sequence[Target], *, hosts: bool = False) -> None:
        """Cut the connections between these nodes and all others, in every datacenter."""
        nodes = self.find_all(self.supervisors)
        if len(isolated) == len(nodes):
            raise UsageError("lictor cluster partition: at least one node must stay on the other side")
        for target in nodes:
            supervisor, name = target
            others = [other for other in nodes if (other in isolated) != (target in isolated)]
            peers = [other[1] if other[0] is supervisor else full_name(other) for other in others]
            supervisor.block(name, peers, hosts=hosts)
        for supervisor in self.supervisors.values():
            supervisor.layout.partition.write_text("\n".join(name for owner, name in isolated if owner is supervisor))

    def partitioned_nodes(self) -> list[str]:
        """Return the nodes that a partition cuts off; a whole datacenter is listed by its name."""
        names: list[str] = []
        for datacenter, supervisor in self.supervisors.items():
            nodes = supervisor.partitioned_nodes()
            is_fully_partitioned = len(nodes) == len(supervisor.names)
            names += [datacenter] if is_fully_partitioned else [full_name((supervisor, node)) for node in nodes]
        return names

    def links(self) -> dict[str, list[LinkStatus]]:
        """Return each datacenter's links, according to the first of its servers that responds."""
        links: dict[str, list[LinkStatus]] = {}
        for name, supervisor in self.supervisors.items():
            for server in supervisor.servers:
                if name not in links and supervisor.state(server) == RUNNING:
                    with suppress(UserFacingError):
                        links[name] = supervisor.api(server, 0.0).federation.status().fetch()["Links"]
        return links

    def wait_for_links(self) -> None:
        """Wait until every datacenter is linked to every other. Raises UserFacingError."""
        expected = len(self.supervisors) * (len(self.supervisors) - 1)
        for _ in polls(READY_TIMEOUT_S, what="the links between the datacenters"):
            if sum(link["State"] == "up" for links in self.links().values() for link in links) >= expected:
                return
        raise CliError(
            f"the datacenters are not linked after {READY_TIMEOUT_S:.0f} s. {self.layout.advice_to_look}; "
            f"lictor cluster logs server-1.dc2{self.layout.dir_argument}. A datacenter that was removed with "
            "force-leave stays removed until you run lictor join -wan"
        )


def full_name(target: Target) -> str:
    """Return a node's name as ``NODE.DATACENTER``."""
    return f"{target[1]}.{target[0].config.datacenter}"
