"""``lictor status`` names the hosts with faults that fail no call in the mesh yet."""

import asyncio
import socket
from functools import partial
from pathlib import Path

import pytest
from dnslib import DNSRecord
from msgspec.structs import replace

from cli.commands.setup.dns.configuration import Forwarding, for_dnsmasq
from raftstate.lookups import Address
from tests.support.nodes.federation import Datacenter, federation
from tests.support.ports import free_ports
from tests.support.promises import eventually

pytestmark = pytest.mark.slow


async def findings(datacenter: Datacenter, words: str) -> list[str]:
    """Return how the findings with these words begin."""
    status = await datacenter.get("/v1/mesh/status")
    return sorted(row["Text"].partition(words)[0] for row in status["Troubles"] if words in row["Text"])


async def test_followers_that_cannot_reach_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.server.membership.consensus_monitor.BLOCKED_AFTER_S", 0.5)
    async with federation(tmp_path, datacenters=0) as fed:
        datacenter = fed.add("dc1", servers=3)
        await datacenter.start()

        def heal() -> None:
            for server in datacenter.servers.values():
                server.faults.block([])

        async def block_is_reported() -> bool:
            """Block again each time, because an election or a connection that was being opened undoes it."""
            leader = await datacenter.leader()
            first, second = (server for server in datacenter.servers.values() if server is not leader)
            heal()
            first.faults.block([second.node.name])
            first.core.peers.drop_all_but(leader.node.name)
            found = await findings(datacenter, f" cannot connect to {second.node.name} at ")
            return found == [f"server {first.node.name}"]

        await eventually(block_is_reported, equals=True)
        heal()
        await eventually(partial(findings, datacenter, " cannot connect to "), equals=[])


async def test_lost_dns_forwarding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def not_forwarded(name: str) -> list[Address]:
        raise socket.gaierror

    async def forwarded(name: str) -> list[Address]:
        reply = await asyncio.to_thread(DNSRecord.question(name).send, "127.0.0.1", port, timeout=1)
        return [(socket.AF_INET, (str(DNSRecord.parse(reply).a.rdata), 0))]

    (port,) = free_ports(1)
    file = tmp_path / "dnsmasq.conf"
    file.write_text(for_dnsmasq(Forwarding("127.0.0.1", port, ("lictor",)), file)[file])
    monkeypatch.setattr("node.host.dns_forwarding.DNSMASQ_FILE", file)
    monkeypatch.setattr("node.agent.host_warnings.FORWARDING_INTERVAL_S", 0.05)
    monkeypatch.setattr("node.host.dns_forwarding.resolve", not_forwarded)
    async with federation(tmp_path, datacenters=0) as fed:
        datacenter = fed.add("dc1", clients=1)
        nodes = datacenter.config.nodes
        nodes["client-1"] = replace(nodes["client-1"], dns_port=port)
        await datacenter.start()
        lost = partial(findings, datacenter, ": the host's resolver no longer forwards")
        await eventually(lost, equals=["client-1"])
        monkeypatch.setattr("node.host.dns_forwarding.resolve", forwarded)
        await eventually(lost, equals=[])
