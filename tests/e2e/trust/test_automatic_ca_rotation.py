"""Links, calls and HTTPS clients across an automatic rotation of both CAs.

TLS libraries keep the real time, so the tests that make calls rotate early, or found their cluster in the past.
"""

import asyncio
import ssl
import subprocess
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import pytest
from cryptography import x509
from msgspec.structs import replace

from raftstate.model.levels import LEVEL
from raftstate.state.linked_trust import trusted_rows
from tests.support.envoy.across_clusters import EnvoyWorkload, live, set_sources
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.peering import clusters, export, peer, wait_for_state
from tests.support.nodes.processes import need
from tests.support.nodes.small_mesh import poll
from tests.support.ports import free_ports
from tests.support.promises import eventually
from tests.support.sidecars.linked_mesh import Workload, allow
from tests.support.timing.clocks import set_day
from tests.support.trust.served import served_certificate

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _prompt_rotations(monkeypatch):
    monkeypatch.setattr("node.server.keys.automatic_rotation.INTERVAL_S", 0.1)


def server_of(cluster):
    return cluster.servers["server-1"]


async def until_rotatable(cluster):
    server = server_of(cluster)
    await server.certificates.stored_ca()
    await eventually(lambda: server.level.current == LEVEL)


async def until_rotated(cluster, *, trusts_old_ca=True):
    server = server_of(cluster)
    await eventually(lambda: bool(server.certificates.ca().previous) == trusts_old_ca)
    await eventually(lambda: server.renewal.version == server.certificates.trust())


async def rotate(cluster):
    await server_of(cluster).backend.authority.rotate_automatically()
    await server_of(cluster).certificates.rotate_automatically()
    await until_rotated(cluster)


async def until_trusted(cluster, links):
    """Wait until the linked clusters have stored a cluster's node CAs, and it has stored two roots of each."""
    server = server_of(cluster)
    await eventually(lambda: [len(row.roots) for row in trusted_rows(server.nodes.store)] == [2] * links)
    await eventually(lambda: not server.federation.without_node_ca() and not server.peering.without_node_ca())


async def until_linked(dc1, dc2, eu):
    await dc1.wait_for_links({"dc2": "up"})
    await dc2.wait_for_links({"dc1": "up"})
    await wait_for_state(dc1, "eu", "ACTIVE")
    await wait_for_state(eu, "us", "ACTIVE")


@asynccontextmanager
async def linked_clusters(directory):
    """``dc1`` is federated with ``dc2``, and peered with ``eu``."""
    federated = {"dc1": {"has_key": True, "xds": True}, "dc2": {"has_key": True, "name": "dc2", "join": "dc1"}}
    async with clusters(directory, **federated, eu={"name": "eu"}) as made:
        linked = tuple(made.datacenters.values())
        await asyncio.gather(*map(until_rotatable, linked))
        await peer(made["eu"], made["dc1"], "eu", "us")
        await until_linked(*linked)
        yield linked


async def presents_new_leaf(workload):
    cluster = workload.datacenter
    port = (await cluster.get(f"/v1/agent/service/{workload.service}-1-sidecar-proxy"))["Port"]
    leaf = await asyncio.to_thread(ssl.get_server_certificate, ("127.0.0.1", port))
    root = server_of(cluster).backend.authority.active_signer().certificate
    return x509.load_pem_x509_certificate(leaf.encode()).issuer == root.subject


async def test_no_call_fails_although_linked_clusters_miss_a_rotation(tmp_path):
    need_envoy()
    async with linked_clusters(tmp_path) as (dc1, dc2, eu), AsyncExitStack() as stack:
        await export(dc1, eu=["api"])
        await export(eu, us=["web"])
        await set_sources(dc1, {"Name": "web", "Action": "allow"}, {"Name": "web", "Peer": "eu", "Action": "allow"})
        await allow(dc2, "api", "web")
        await allow(eu, "api", "web", Peer="us")
        federated = await Workload(stack, dc2, "web").start("api@dc1")
        peered = await Workload(stack, eu, "web").start("api@us.peer")
        envoy = await EnvoyWorkload(stack, dc1, "api").run(
            dc2={"DestinationName": "web", "Datacenter": "dc2"},
            eu={"DestinationName": "web", "DestinationPeer": "eu"},
        )
        calls = [(envoy, name, f"web@{name}") for name in ("dc2", "eu")]
        calls += [(caller, "api", "api@dc1") for caller in (federated, peered)]
        connections = {call: await live(*call) for call in calls}

        async def calls_work_with_new_leaf(workload):
            is_new = await presents_new_leaf(workload)
            for (caller, upstream, reply), connection in connections.items():
                assert await caller.call(upstream) == reply
                assert await connection.ask() == reply
            return is_new

        await asyncio.gather(dc2.stop(), eu.stop())
        await rotate(dc1)
        await poll(partial(calls_work_with_new_leaf, envoy))

        await asyncio.gather(dc2.start(), eu.start())
        await until_linked(dc1, dc2, eu)
        for workload in (federated, peered):
            await rotate(workload.datacenter)
            await poll(partial(calls_work_with_new_leaf, workload))
        await until_trusted(dc1, links=2)
        assert await calls_work_with_new_leaf(envoy)


async def test_links_return_after_the_cas_have_expired_and_outlast_the_old_ones(tmp_path, monkeypatch):
    monkeypatch.setattr("node.host.steady_clock.DOUBT_S", 0.0)  # a server drops no CA for a day after such a jump
    async with linked_clusters(tmp_path) as linked:

        async def restart_on(day, *, trusts_old_ca):
            await asyncio.gather(*(cluster.stop() for cluster in linked))
            set_day(monkeypatch, day)
            for cluster in linked:  # alone, so that no other one learns of the change
                await cluster.start()
                await until_rotated(cluster, trusts_old_ca=trusts_old_ca)
                await cluster.stop()
            await asyncio.gather(*(cluster.start() for cluster in linked))
            await until_linked(*linked)

        await restart_on(3700, trusts_old_ca=True)
        await asyncio.gather(*map(until_trusted, linked, (2, 1, 1), strict=False))
        await restart_on(5000, trusts_old_ca=False)


async def test_envoy_and_a_new_peer_accept_bundles_with_expired_cas(tmp_path, monkeypatch):
    need_envoy()
    set_day(monkeypatch, -3700)
    async with clusters(tmp_path, us={"xds": True}, eu={}) as made, AsyncExitStack() as stack:
        us, eu = both = made["us"], made["eu"]
        await asyncio.gather(*map(until_rotatable, both))
        set_day(monkeypatch, 0)
        await asyncio.gather(*map(until_rotated, both))
        await peer(eu, us, "eu", "us")
        await until_trusted(us, links=1)
        await export(eu, us=["api"])
        await allow(eu, "web", "api", Peer="us")
        await Workload(stack, eu, "api").start()
        envoy = await EnvoyWorkload(stack, us, "web").run(api={"DestinationName": "api", "DestinationPeer": "eu"})
        await envoy.until_reply("api", "api@dc1")


GO_CLIENT = """package main
import ("net/http"; "os")
func main() { if _, err := http.Get(os.Args[1]); err != nil { panic(err) } }
"""


@pytest.mark.external
async def test_go_clients_work_with_the_old_and_the_new_ca_file(tmp_path):
    need("go")
    (tmp_path / "client.go").write_text(GO_CLIENT)
    async with clusters(tmp_path, us={}) as made:
        us = made["us"]
        old_file, new_file = tmp_path / "old.pem", us.config.tls_dir / "ca.pem"
        old_file.write_text(new_file.read_text())
        await until_rotatable(us)
        await rotate(us)
        await us.stop()
        node = us.config.nodes["server-1"] = replace(us.config.node("server-1"), https_port=free_ports(1)[0])
        await us.start()
        for file in (new_file, old_file):
            await poll(partial(served_certificate, node, file, "localhost"))
            command = [
                "env",
                f"SSL_CERT_FILE={file}",
                "go",
                "run",
                "client.go",
                f"https://127.0.0.1:{node.https_port}",
            ]
            await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, check=True)
