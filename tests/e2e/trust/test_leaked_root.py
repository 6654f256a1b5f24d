"""`lictor ca rotate -leaked` ends the trust in all older roots, and says so only when it has."""

import asyncio
import errno
import json
import shutil
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from node.security.tls.contexts import TlsFiles
from node.server.mesh_ca import root_rotation
from raftstate.model.values.times import parse_time
from raftstate.state.certificate_authority import trust_domain_of
from raftstate.state.linked_trust import LinkedTrusts
from tests.support.datacenters.replication import lictor
from tests.support.envoy.across_clusters import EnvoyWorkload
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.enforcing import Site, site
from tests.support.nodes.federation import Datacenter, federation
from tests.support.nodes.peering import peer
from tests.support.promises import eventually
from tests.support.sidecars.linked_mesh import Workload, allow
from tests.support.trust.forgery import Forger, is_served

pytestmark = pytest.mark.slow

LEAKED = ("ca", "rotate", "-leaked")
QUICK_FAILURE = {"dc1": '[liveness]\nheartbeat = "200ms"\nnode_ttl = "1s"'}


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.agent.proxy_config.leaf.ROTATION_SPREAD_S", 0.0)
    monkeypatch.setattr(root_rotation, "RENEWAL_S_MIN", 0.0)
    monkeypatch.setattr(root_rotation, "RENEWAL_S_UNCONFIRMED", 1.0)


async def forger_of(datacenter: Datacenter, directory: Path) -> Forger:
    leader = await datacenter.leader()
    return Forger(leader.backend.authority.active_signer(), trust_domain_of(leader.nodes.store), "web", directory)


async def port_of(datacenter: Datacenter, service: str) -> list[int]:
    return [row["Service"]["Port"] for row in await datacenter.get(f"/v1/health/connect/{service}")]


async def root_ids(datacenter: Datacenter, node: str = "server-1") -> list[str]:
    return [row["ID"] for row in (await datacenter.get("/v1/connect/ca/roots", node=node))["Roots"]]


async def test_six_hosts_refuse_a_forgery_within_30_seconds_and_no_call_fails(tmp_path: Path) -> None:
    async with site(tmp_path, servers=3, clients=3) as mesh, AsyncExitStack() as stack:
        dc1 = mesh.dc1
        await allow(dc1, "web", "api")
        for node in dc1.nodes:
            await Workload(stack, dc1, "api", node).start()
        webs = [await Workload(stack, dc1, "web", node).start("api") for node in dc1.nodes]
        for web in webs:
            await web.until_reply("api", "api@dc1")
        await dc1.put("/v1/connect/ca/rotate")  # so that there are two older roots
        forger, ports = await forger_of(dc1, tmp_path), await port_of(dc1, "api")
        for port in ports:
            await eventually(lambda port=port: asyncio.to_thread(forger.can_call, port))
        forged = [stack.enter_context(await asyncio.to_thread(forger.connect, port)) for port in ports]
        assert [await asyncio.to_thread(is_served, item) for item in forged] == [True] * 6
        sessions = [item.session for item in forged]

        replies, is_done = Counter(), asyncio.Event()

        async def keep_calling(web: Workload) -> None:
            lasting = await web.connect("api")
            while not is_done.is_set():
                replies.update([await web.call("api"), await lasting.ask()])
                await asyncio.sleep(0.02)

        async with asyncio.TaskGroup() as tasks:
            for web in webs:
                tasks.create_task(keep_calling(web))
            started_at = asyncio.get_running_loop().time()
            await mesh.enforced(*LEAKED, on="12 proxies")
            assert asyncio.get_running_loop().time() - started_at < 30
            for port, connection, session in zip(ports, forged, sessions, strict=True):
                assert not await asyncio.to_thread(forger.can_call, port)
                assert not await asyncio.to_thread(forger.can_call, port, session)
                assert not await asyncio.to_thread(is_served, connection)
            count = replies.total()
            await eventually(lambda: replies.total() > count + 100)
            is_done.set()
        assert replies.keys() == {"api@dc1"}
        assert len(await root_ids(dc1)) == 1


async def test_envoy_and_the_clients_that_may_pin_the_root_are_listed_first(tmp_path: Path, quick: None) -> None:
    need_envoy()
    async with federation(tmp_path, datacenters=0) as fed, AsyncExitStack() as stack:
        await fed.add("dc1", xds=True).start()
        mesh = Site(fed, stack)
        await allow(mesh.dc1, "web", "api")
        await EnvoyWorkload(stack, mesh.dc1, "api").run()
        await mesh.register("batch-1", "server-1", Connect={"Native": True})
        listener = {"Port": 8443, "Protocol": "tcp", "Services": [{"Name": "api"}]}
        entry = {"Kind": "ingress-gateway", "Name": "edge", "TLS": {"Enabled": True}, "Listeners": [listener]}
        await mesh.dc1.put("/v1/config", entry)
        web = await Workload(stack, mesh.dc1, "web").start("api")
        await web.until_reply("api", "api@dc1")
        forger, (port,) = await forger_of(mesh.dc1, tmp_path), await port_of(mesh.dc1, "api")
        forged = stack.enter_context(await asyncio.to_thread(forger.connect, port))
        assert await asyncio.to_thread(is_served, forged)
        session = forged.session

        code, output = await mesh.lictor(*LEAKED)
        assert not await asyncio.to_thread(forger.can_call, port)
        assert not await asyncio.to_thread(forger.can_call, port, session)
        assert not await asyncio.to_thread(is_served, forged)
        before, after = output.split("Rotated:")
        assert [text in before for text in ("will be cut: api", "applications batch", "gateways edge")] == [True] * 3
        assert (code, "cannot confirm" in after, "Enforced on" in after) == (0, True, False), output
        await web.until_reply("api", "api@dc1")


async def test_a_live_proxy_that_lags_is_named_and_a_new_leader_goes_on(tmp_path: Path, quick: None) -> None:
    async with site(tmp_path, servers=3) as mesh:
        await mesh.start("db-1")
        mesh.mute("db-1")
        code, output = await mesh.lictor(*LEAKED, "-confirm-within=3s")
        assert code == 7, output
        assert "db-1-sidecar-proxy on client-1" in output
        assert "ca rotate -leaked -force" in output
        assert len(await root_ids(mesh.dc1)) == 2
        assert "leaked, being retired" in (await mesh.lictor("ca", "roots"))[1]
        for command in (("status", "-check"), ("check",)):
            code, output = await mesh.lictor(*command)
            assert code != 0, output
            assert "a leaked root of the mesh CA is still trusted" in " ".join(output.split())
            assert "db-1-sidecar-proxy on client-1" in " ".join(output.split())

        previous = await mesh.dc1.leader()
        assert (await mesh.lictor("operator", "raft", "transfer-leader"))[0] == 0
        await eventually(lambda: not previous.replica.is_leader)
        mesh.mute("db-1", is_muted=False)
        await eventually(lambda: step_of(mesh), equals="")
        assert len(mesh.sidecars["db-1"][0].sidecar.config.roots) == 1
        await eventually(lambda: codes_of(mesh), equals=[])


async def codes_of(mesh: Site) -> list[str]:
    problems = (await mesh.dc1.get("/v1/mesh/status"))["Troubles"]
    return [row["Code"] for row in problems if row["Code"].startswith("leaked-")]


async def step_of(mesh: Site) -> str:
    return (await mesh.dc1.get("/v1/connect/ca/rotation"))["Step"]


async def test_force_retires_the_root_but_confirms_nothing(tmp_path: Path, quick: None) -> None:
    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        mesh.mute("db-1")
        assert (await mesh.lictor("ca", "rotate", "-force"))[0] == 2
        assert (await mesh.lictor(*LEAKED, "-force", "-confirm-within=0"))[0] == 0
        await eventually(lambda: step_of(mesh), equals="dropping")
        assert len(await root_ids(mesh.dc1)) == 1
        code, output = await mesh.lictor("status", "-check")
        assert (code != 0, "retired, but may still be trusted" in " ".join(output.split())) == (True, True), output
        mesh.mute("db-1", is_muted=False)
        await eventually(lambda: step_of(mesh), equals="")


async def test_a_proxy_that_cannot_load_the_new_roots_confirms_nothing(tmp_path: Path) -> None:
    def fail(*args: object, **options: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    async with site(tmp_path) as mesh:
        config = (await mesh.start("db-1")).sidecar.config
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("proxy.config.configuration.build_material", fail)
            assert (await mesh.lictor("ca", "rotate"))[0] == 0
            await eventually(lambda: config.tls_retry_pending)
            assert (await mesh.lictor("intentions", "confirm", "-roots", "-confirm-within=1s"))[0] == 7
        await mesh.enforced("intentions", "confirm", "-roots")


async def test_a_failed_host_is_skipped_and_named(tmp_path: Path, quick: None) -> None:
    async with site(tmp_path, settings=QUICK_FAILURE) as mesh:
        await mesh.start("db-1")
        await mesh.start("web-1", "server-1")
        await mesh.dc1.stop("client-1")
        await mesh.stop("db-1")
        code, output = await mesh.lictor(*LEAKED)
        assert (code, "cannot confirm: client-1" in output, "Enforced on" in output) == (0, True, False), output
        assert len(await root_ids(mesh.dc1)) == 1


async def test_linked_clusters_drop_the_root_too(tmp_path: Path, quick: None) -> None:
    async with site(tmp_path, datacenters=2, clients=0) as mesh:
        remote = await mesh.start("db-1", "server-1", "dc2")
        await mesh.enforced(*LEAKED, on="1 proxy")
        active = (await mesh.dc1.get("/v1/connect/ca/roots"))["Roots"][0]["RootCert"]
        assert [row.roots for row in remote.sidecar.config.linked_trust] == [(active,)]
        mesh.mute("db-1")
        code, output = await mesh.lictor(*LEAKED)
        assert (code, "in datacenter dc2" in output) == (7, True), output
        mesh.mute("db-1", is_muted=False)

        await mesh.datacenters.partition("dc2")
        other = mesh.datacenters.add("eu", has_key=False)
        await other.start()
        await peer(other, mesh.dc1, "eu", "us")
        trusts = (await other.leader()).nodes.store.of(LinkedTrusts).rows
        await eventually(lambda: trusts)
        code, output = await mesh.lictor(*LEAKED)
        assert (code, "cannot confirm: datacenter dc2" in output) == (0, True), output
        assert trusts["peer:us"].roots == ((await mesh.dc1.get("/v1/connect/ca/roots"))["Roots"][0]["RootCert"],)


async def test_a_restore_does_not_bring_the_root_back(tmp_path: Path, quick: None) -> None:
    backup = str(tmp_path / "before.snap")
    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        assert (await mesh.lictor("snapshot", "save", backup))[0] == 0
        await mesh.enforced(*LEAKED, on="1 proxy")
        current = await root_ids(mesh.dc1)
        assert (await mesh.lictor("snapshot", "restore", backup))[0] == 0
        assert await root_ids(mesh.dc1) == current
        await mesh.start("web-1")  # the CA can still sign


async def test_a_foreign_restore_does_not_let_the_root_come_back(tmp_path: Path, quick: None) -> None:
    before, after, foreign = (str(tmp_path / name) for name in ("before", "after", "foreign"))
    async with site(tmp_path, clients=0) as mesh:
        other = mesh.datacenters.add("other", name="dc1")
        shutil.copy(TlsFiles(mesh.dc1.config.tls_dir).cluster_key, other.config.tls_dir)
        await other.start()
        await lictor(other, f"snapshot save {foreign}")
        await lictor(mesh.dc1, f"snapshot save {before}")
        assert (await mesh.lictor(*LEAKED))[0] == 0
        current = await root_ids(mesh.dc1)
        await lictor(mesh.dc1, f"snapshot save {after}")
        await lictor(mesh.dc1, f"snapshot restore -foreign {foreign}")
        assert "roots have leaked" in await lictor(mesh.dc1, f"snapshot restore -foreign {before}", fails=True)
        for backup in (after, before):
            await lictor(mesh.dc1, f"snapshot restore -foreign {backup}")
            assert await root_ids(mesh.dc1) == current


async def test_an_ordinary_rotation_shows_its_end(tmp_path: Path) -> None:
    async with site(tmp_path, clients=0) as mesh:
        rotated = (await mesh.lictor("ca", "rotate"))[1]
        active, old = json.loads((await mesh.lictor("ca", "roots", "-json"))[1])["Roots"]
        assert parse_time(old["TrustedUntil"]) - parse_time(active["NotBefore"]) == 73 * 3600
        shown = old["TrustedUntil"][:16].replace("T", " ")
        assert (shown in rotated, shown in (await mesh.lictor("ca", "roots"))[1]) == (True, True)
