"""A command that narrows access says whether every proxy has applied the change."""

import asyncio
import itertools
import json
import os
import re
import resource
import shlex
import socket
from contextlib import aclosing
from dataclasses import replace as replace_fields
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from node.agent.applied_reports import AppliedReports
from node.backend.acl.access_control import without_acls
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.enforcement_rpcs import GetEnforcement, Reason, Subject, get_enforcement
from node.errors import NoLeader, Refused
from node.observability.diagnosis.rules import enforcement as rules
from node.processes.sidecar.run import Runner
from node.processes.sidecar.upstreams import UpstreamSpec
from node.server.enforcement.reports import HOLD_S
from node.server.mesh_ca import linked_revocations
from proxy.control.stream import UpdateStream
from raftstate.model.proxy.sidecar import SidecarAck
from raftstate.model.proxy.sidecar_headers import Capabilities
from raftstate.model.rows.catalog import SERF_HEALTH
from raftstate.state import changes
from tests.support.nodes.enforcing import Site, site
from tests.support.nodes.peering import peer
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, eventually
from tests.support.sidecars.reserved_plan import with_reserved_ports

DENY = ("intentions", "create", "-replace", "-deny", "web", "db")
ALLOW = ("intentions", "create", "-replace", "web", "db")
DB = "client-1 (db-1-sidecar-proxy)"
QUICK_FAILURE = {"dc1": '[liveness]\nheartbeat = "200ms"\nnode_ttl = "1s"'}


def file(directory: Path, content: Any) -> str:
    (path := directory / "input.json").write_text(json.dumps(content))
    return str(path)


async def has_failed(mesh: Site, node: str = "client-1") -> bool:
    checks = await mesh.dc1.get(f"/v1/health/node/{node}")
    return any(check["CheckID"] == SERF_HEALTH and check["Status"] == "critical" for check in checks)


async def test_every_command_that_narrows_access_waits(tmp_path: Path) -> None:
    defaults = {"Kind": "service-defaults", "Name": "db"}
    entry = {"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "job", "Action": "allow"}]}
    async with site(tmp_path, clients=2) as mesh:
        await mesh.silent(*DENY)
        await mesh.register("db-2", Connect={"SidecarService": {}})
        await mesh.silent(*DENY)
        await mesh.silent("identity", "revoke", "-service", "old")
        await mesh.start("db-1")
        await mesh.start("web-1", "server-1")
        await mesh.silent(*ALLOW)
        await mesh.enforced(*DENY)
        await mesh.silent("intentions", "delete", "web", "db")
        await mesh.enforced("intentions", "create", "-verb", "GET", "web", "db")
        await mesh.enforced("intentions", "create", "-replace", "-verb", "PUT", "web", "db")
        await mesh.enforced("intentions", "delete", "web", "db")
        await mesh.enforced("intentions", "create", "-deny", "*", "*", on="2 proxies")
        await mesh.silent("config", "write", file(tmp_path, entry))
        await mesh.enforced("config", "delete", "-kind", "service-intentions", "-name", "db")
        await mesh.silent("config", "write", file(tmp_path, defaults | {"Meta": {"lictor-intentions": "audit"}}))
        await mesh.enforced("config", "write", file(tmp_path, defaults))
        await mesh.silent("apply", file(tmp_path, entry))
        written = (await mesh.dc1.get("/v1/history?limit=1"))["Entries"][0]["ID"]
        await mesh.enforced("undo", written)
        await mesh.enforced("identity", "revoke", "-service-id", "job-1", on="2 proxies")
        await mesh.silent("settings", "set", "default_intention_policy", "allow")
        await eventually(lambda: mesh.sidecars["db-1"][0].sidecar.config.default_allow)
        await mesh.enforced("settings", "set", "default_intention_policy", "deny", on="2 proxies")
        assert not mesh.sidecars["db-1"][0].sidecar.config.default_allow
        await mesh.start("db-3", "client-2")
        await mesh.enforced("expel", "client-2", on="2 proxies")


async def test_a_proxy_that_is_behind_is_named_until_it_has_caught_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    denial = file(tmp_path, {"Intentions": [{"Source": "job", "Destination": "db", "Action": "deny"}]})
    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        await mesh.start("web-1")
        await mesh.enforced("intentions", "confirm", on="2 proxies")
        mesh.mute("db-1")
        await mesh.enforced("intentions", "create", "-deny", "db", "web")
        output = await mesh.behind(*DENY)
        assert DB in output
        repetition = shlex.split(output.rpartition("To wait again: lictor ")[2])
        await mesh.behind(*repetition)
        await mesh.behind("apply", denial)
        assert "Nothing to do" in await mesh.behind("apply", denial)
        assert '"Changed": false' in await mesh.behind(*DENY, "-json")
        await mesh.silent(*DENY, "-confirm-within=0")

        _, output = await mesh.lictor("why", "web", "db")
        assert "not enforced by db-1-sidecar-proxy on client-1" in output.splitlines()[0]
        code, output = await mesh.lictor("status", "-check")
        assert (code, "not enforced by db-1-sidecar-proxy on client-1" in output) == (0, True), output
        monkeypatch.setattr(rules, "PROBLEM_LAG_S", 1.0)
        assert [(await mesh.lictor(*words))[0] for words in (["status"], ["status", "-check"], ["check"])] == [
            0,
            1,
            1,
        ]
        with monkeypatch.context() as patch:
            patch.setattr("sys.argv", ["consul"])
            code, output = await mesh.lictor("intention", *DENY[1:], "-confirm-within=100ms")
        assert (code, "Warning: stored, but not enforced everywhere" in output) == (0, True), output

        mesh.mute("db-1", is_muted=False)
        await mesh.enforced(*repetition)
        assert "not enforced" not in (await mesh.lictor("status"))[1]


async def test_a_failed_host_fails_a_denial_only_while_its_proxy_accepts_calls(tmp_path: Path) -> None:
    async with site(tmp_path, settings=QUICK_FAILURE) as mesh:
        await mesh.start("db-1")
        await mesh.start("web-1", "server-1")
        await mesh.enforced("intentions", "confirm", on="2 proxies")
        await mesh.dc1.stop("client-1")
        await eventually(lambda: has_failed(mesh))
        assert f"{DB}: the agent has failed" in await mesh.behind(*DENY)

        await mesh.stop("db-1")
        code, output = await mesh.lictor(*DENY)
        assert (code, f"cannot confirm: {DB}: the host is down" in output) == (0, True), output
        assert "Enforced on" not in output
        await mesh.enforced("intentions", "create", "-deny", "db", "web")
        assert DB in await mesh.behind("identity", "revoke", "-service", "job")

        await mesh.dc1.start("client-1")
        await mesh.enforced("intentions", "confirm", "-revocations")


async def test_a_stopped_sidecar_is_confirmed_only_through_its_agent(tmp_path: Path) -> None:
    async with site(tmp_path) as mesh:
        port = (await mesh.start("db-1")).ports.public_port
        await mesh.start("db-2", "server-1")
        await mesh.enforced(*DENY, on="2 proxies")
        await mesh.stop("db-1")
        await mesh.silent(*ALLOW)
        await mesh.enforced(*DENY)

        with socket.create_server(("", port)):
            await mesh.silent(*ALLOW)
            await mesh.enforced(*DENY)

        await mesh.dc1.stop("client-1")
        await mesh.silent(*ALLOW)
        assert f"{DB}: the agent has not confirmed" in await mesh.behind(*DENY)


async def test_nothing_is_confirmed_before_it_is_in_the_cache(tmp_path: Path) -> None:
    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        await mesh.enforced("intentions", "confirm")
        files: Any = mesh.agent()._cache_files
        write, loop, may_write = files._write, asyncio.get_running_loop(), asyncio.Event()
        files._write = lambda *batch: (
            asyncio.run_coroutine_threadsafe(may_write.wait(), loop).result(),
            write(*batch),
        )
        try:
            await mesh.behind(*DENY)
        finally:
            may_write.set()
        await mesh.enforced(*DENY)


async def test_what_cannot_be_confirmed_is_never_called_enforced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def warns(text: str, *words: str) -> None:
        code, output = await mesh.lictor(*words)
        assert (code, text in output, "Enforced on" in output) == (0, True, False), output

    async def fail(*_: Any) -> None:
        raise error

    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        await mesh.dc1.put("/v1/config", {"Kind": "mesh", "AllowEnablingPermissiveMutualTLS": True})
        for mode, fields in {
            "audit": {"Meta": {"lictor-intentions": "audit"}},
            "permissive": {"MutualTLSMode": "permissive"},
        }.items():
            await mesh.dc1.put("/v1/config", {"Kind": "service-defaults", "Name": "db", **fields})
            await warns(f"applied, but denied calls still pass: {DB}: {mode} mode", *DENY)
        await mesh.enforced("config", "delete", "-kind", "service-defaults", "-name", "db")

        error: Exception
        with monkeypatch.context() as patch:
            patch.setattr("node.api.http.endpoints.enforcement.get_enforcement", fail)
            error = NoLeader()
            await warns("cannot confirm that the proxies have applied this", *DENY, "-confirm-within=300ms")

        await mesh.register("db-2", Connect={"Native": True})
        await warns("cannot confirm: client-1 (db-2): a native application", *DENY)
        with socket.create_server(("", 0)) as other_proxy:
            await mesh.register("db-2", Connect={"SidecarService": {"Port": other_proxy.getsockname()[1]}})
            await warns("cannot confirm: client-1 (db-2-sidecar-proxy): the proxy does not report", *DENY)


async def test_a_restore_and_the_pruning_of_tombstones_raise_no_alarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        await mesh.start("db-2", "server-1")
        await mesh.enforced(*DENY, on="2 proxies")
        backup = (await mesh.dc1.request("GET", "/v1/snapshot")).body
        await mesh.silent("intentions", "create", "job", "db")
        await mesh.enforced("intentions", "delete", "job", "db", on="2 proxies")
        await mesh.dc1.put("/v1/snapshot", backup)
        await mesh.enforced("intentions", "confirm", "-revocations", "*", on="2 proxies")

        backup = (await mesh.dc1.request("GET", "/v1/snapshot")).body
        await mesh.silent(*ALLOW)
        await mesh.enforced("intentions", "confirm", on="2 proxies")
        mesh.mute("db-1")
        await mesh.dc1.put("/v1/snapshot", backup)
        assert DB in await mesh.behind("intentions", "confirm"), "its index is higher, but it has the allow"
        mesh.mute("db-1", is_muted=False)

        monkeypatch.setattr(changes, "TOMBSTONES_MAX", 4)
        for number in range(6):
            path = f"/v1/connect/intentions/exact?source=a&destination=other{number}"
            await mesh.dc1.put(path, {"Action": "allow"})
            await mesh.dc1.request("DELETE", path)
        assert (await mesh.dc1.leader()).core.store().floors.rows["intention-destination"]
        await mesh.enforced("intentions", "confirm", on="2 proxies")


async def test_a_narrow_token_gets_the_same_verdict_without_hidden_names(tmp_path: Path) -> None:
    async def token_for(name: str, text: str) -> str:
        await mesh.dc1.put("/v1/acl/policy", {"Name": name, "Rules": text})
        return str((await mesh.dc1.put("/v1/acl/token", {"Policies": [{"Name": name}]}))["SecretID"])

    async with site(tmp_path, acl=True, clients=0) as mesh:
        await mesh.start("db-1", "server-1")
        owner = await token_for("owner", 'service "db" { policy = "write" intentions = "write" }')
        other = await token_for("other", 'service "web" { policy = "write" }')
        await mesh.enforced("intentions", "confirm")
        mesh.mute("db-1")
        output = await mesh.behind(*DENY, token=owner)
        assert ("1 hidden proxy" in output, "server-1" in output) == (True, False), output
        for token, query in ((other, "service=db"), (owner, "subject=revocations"), ("", "")):
            assert (await mesh.dc1.request("GET", f"/v1/connect/enforcement?{query}", token=token)).status == 403
        for query in ("subject=x", "wait=2m", "service=", "subject=roots&service=db"):
            assert (await mesh.dc1.request("GET", f"/v1/connect/enforcement?{query}")).status == 400


@pytest.mark.slow
async def test_whoever_may_check_a_pair_learns_of_its_revocation(tmp_path: Path) -> None:
    async def revoked(source: str) -> list[str]:
        code, output = await mesh.lictor("intentions", "check", source, "db", token=token)
        names = re.findall("the identity of (.*) is revoked", output)
        expected = (1, "Denied") if {source, "db"} & {*names} else (0, "Allowed")
        assert (code, output.splitlines()[0], "cannot tell" in output) == (*expected, False), output
        assert (await mesh.lictor("intentions", "check", "-json", source, "db", token=token))[0] == code
        return names

    async with site(tmp_path, acl=True, clients=0) as mesh:
        await mesh.dc1.put("/v1/acl/policy", {"Name": "team", "Rules": 'service "db" { policy = "read" }'})
        token = (await mesh.dc1.put("/v1/acl/token", {"Policies": [{"Name": "team"}]}))["SecretID"]
        await mesh.silent("intentions", "create", "*", "db")
        for instance in ("web-1", "web-2"):
            await mesh.register(instance, "server-1")
        await eventually(lambda: mesh.dc1.get("/v1/catalog/service/web?filter=ServiceID==%22web-2%22"))
        await mesh.silent("identity", "revoke", "-service-id", "job")
        assert [await revoked(name) for name in ("web", "job")] == [[], []]
        await mesh.silent("identity", "revoke", "-service-id", "web-1")
        assert [await revoked(name) for name in ("web", "web-1", "web-2")] == [["an instance of web"], ["web-1"], []]
        await mesh.silent("identity", "revoke", "-service-id", "web-2")
        await mesh.silent("identity", "revoke", "-service", "db")
        assert [await revoked(name) for name in ("web", "job")] == [["web", "db"], ["db"]]


async def test_gateways_confirm_what_they_enforce(tmp_path: Path) -> None:
    links = {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "db"}]}
    async with site(tmp_path) as mesh:
        await mesh.dc1.put("/v1/config", links)
        await mesh.dc1.put("/v1/config", {"Kind": "ingress-gateway", "Name": "edge"})
        await mesh.start("egress-1", kind="terminating-gateway")
        await mesh.start("edge-1", kind="ingress-gateway")
        await mesh.enforced(*DENY)
        await mesh.enforced("intentions", "create", "-deny", "*", "*")
        await mesh.silent("intentions", "create", "-deny", "web", "cache")
        await mesh.enforced("identity", "revoke", "-service", "web", on="2 proxies")
        await mesh.enforced("config", "delete", "-kind", "ingress-gateway", "-name", "edge")
        mesh.mute("edge-1")
        listener = {"Port": free_ports(1)[0], "Protocol": "tcp", "Services": [{"Name": "db"}]}
        added = {"Kind": "ingress-gateway", "Name": "edge", "Listeners": [listener]}
        assert "edge-1" in await mesh.behind("config", "write", file(tmp_path, added)), "an addition waits too"
        mesh.mute("egress-1")
        assert "egress-1" in await mesh.behind("intentions", "create", "-deny", "job", "db")
        assert "egress-1" in await mesh.behind("config", "write", file(tmp_path, links | {"Services": []}))


async def test_the_leader_learns_which_root_each_leaf_has(tmp_path: Path) -> None:
    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        root = (await mesh.dc1.get("/v1/connect/ca/roots"))["ActiveRootID"]
        question = GetEnforcement((Subject.ROOTS,), leaf_root=root, wait_s=PATIENCE_S)
        assert (await get_enforcement(mesh.dc1.backend(), question)).enforced == 1
        result = await get_enforcement(mesh.dc1.backend(), GetEnforcement((Subject.ROOTS,), leaf_root="other"))
        assert [proxy.reason for proxy in result.proxies] == [Reason.OLD_LEAF]


async def test_a_restarted_server_learns_the_reports_again(tmp_path: Path) -> None:
    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        await mesh.enforced(*DENY)
        await mesh.dc1.stop("server-1")
        await mesh.dc1.start("server-1")
        await mesh.enforced("intentions", "confirm")


@pytest.mark.slow
async def test_federated_datacenters_are_asked_too(tmp_path: Path) -> None:
    primary = dict.fromkeys(("dc1", "dc2"), 'primary_datacenter = "dc1"')
    async with site(tmp_path, datacenters=2, clients=0, settings=primary) as mesh:
        await mesh.start("db-1", "server-1", "dc2")
        await mesh.enforced(*DENY)
        assert mesh.sidecars["db-1"][0].sidecar.config.intentions
        await mesh.enforced("identity", "revoke", "-service", "job")
        mesh.mute("db-1")
        output = await mesh.behind("intentions", "create", "-deny", "job", "db")
        assert "server-1 (db-1-sidecar-proxy) in datacenter dc2" in output
        await mesh.behind("identity", "revoke", "-service", "web")

        await mesh.datacenters.partition("dc2")
        code, output = await mesh.lictor(*DENY)
        assert (code, "cannot confirm: datacenter dc2" in output) == (0, True), output
        assert "datacenter dc2" in await mesh.behind("identity", "revoke", "-service", "cron")


@pytest.mark.slow
async def test_a_rule_for_an_instance_without_its_own_certificate_is_not_enforced(tmp_path: Path) -> None:
    revoke = ("identity", "revoke", "-service-id")
    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        await mesh.silent(*ALLOW)
        await mesh.enforced(*revoke, "web-1")
        await mesh.register("web-1", Connect={"Native": True})
        code, output = await mesh.lictor("why", "web-1", "db")
        assert (code, "the revocation of web-1 does not apply" in output) == (0, True), output

        assert "web:web-1 is a native application" in await mesh.behind(
            "intentions", "create", "-deny", "web-1", "db"
        )
        assert len(await mesh.dc1.get("/v1/connect/intentions")) == 2
        for source in ("web-1", "web"):
            code, output = await mesh.lictor("intentions", "check", source, "db")
            assert (code, output.splitlines()[0], "is a native application" in output) == (0, "Allowed", True), output
            assert "is revoked" not in output
        code, output = await mesh.lictor("why", "web-1", "db")
        assert (code, "the intention web:web-1 => db does not apply" in output) == (0, True), output

        await mesh.register("web-2", Connect={"Native": True})
        code, output = await mesh.lictor(*revoke, "web-2")
        assert (code, "nothing was revoked" in output) == (1, True), output
        await mesh.register("web-2", "server-1")
        assert "web:web-2 is a native application" in await mesh.behind(*revoke, "web-2")

        with socket.create_server(("", 0)) as other_proxy:
            port = other_proxy.getsockname()[1]
            check = {"TCP": f"127.0.0.1:{port}", "Interval": "10s", "Status": "passing"}
            await mesh.register("web-3", Connect={"SidecarService": {"Port": port, "Check": check}})
            code, output = await mesh.lictor(*revoke, "web-3")
            assert (code, "such as Consul's" in output) == (1, True), output
        assert [row["Value"] for row in await mesh.dc1.get("/v1/connect/revocations")] == ["web-1", "web-2"]


async def test_reports_are_sent_only_for_changes_and_once_a_second_unless_a_command_waits(tmp_path: Path) -> None:
    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        reporter: Any = mesh.agent().applied_reports
        sent: list[float] = []
        send, loop = reporter._send, asyncio.get_running_loop()
        reporter._send = lambda rows: (sent.append(loop.time()), send(rows))[1]
        for number in itertools.count():
            await mesh.dc1.put(
                f"/v1/connect/intentions/exact?source=a{number % 2}&destination=db",
                {"Description": str(number), "Action": "deny"},
            )
            if len(sent) == 2:
                break
        assert sent[1] - sent[0] >= 0.9 * HOLD_S
        await mesh.enforced(*DENY)

        count = len(sent)
        await mesh.register("other-1")
        await mesh.dc1.put("/v1/connect/intentions/exact?source=db&destination=other", {"Action": "deny"})
        await mesh.enforced("intentions", "confirm")
        assert len(sent) == count


async def test_a_replaced_process_counts_while_it_drains(tmp_path: Path) -> None:
    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        streams = mesh.agent().streams
        opened = streams.open_draining("db-1-sidecar-proxy", Capabilities(acks=True), "7", authorizer=without_acls)
        async with opened as feed, aclosing(feed.updates()) as updates:

            async def apply_next_intentions() -> None:
                while (update := await anext(updates)).intentions is None:
                    pass
                streams.on_ack("db-1-sidecar-proxy", "7", SidecarAck(version=update.version))

            await apply_next_intentions()
            await mesh.enforced("intentions", "confirm")
            assert DB in await mesh.behind(*DENY)
            await apply_next_intentions()
            await mesh.enforced(*DENY)


@pytest.mark.slow
async def test_a_report_that_arrives_late_does_not_replace_a_newer_one(tmp_path: Path, monkeypatch) -> None:
    """A server that was paused reads the reports of agents that have since moved to another server."""
    sent = []
    monkeypatch.setattr(
        "node.agent.applied_reports.call_operator",
        lambda backend, rpc: (sent.append(rpc), call_operator(backend, rpc))[1],
    )
    async with site(tmp_path, servers=3) as mesh:
        await mesh.start("db-1")
        await mesh.enforced("intentions", "confirm")
        late = replace(next(rpc for rpc in reversed(sent) if b"db-1" in rpc.proxies), node="client-1")
        await mesh.enforced(*DENY)
        backends = [mesh.agent(f"server-{number}").applied_reports._backend for number in (1, 2, 3)]
        await asyncio.gather(*(call_operator(backend, late) for backend in backends))
        code, output = await mesh.lictor("intentions", "confirm")
        assert (code, output) == (0, "Enforced on 1 proxy\n")


async def test_ending_a_peers_access_waits(tmp_path: Path) -> None:
    async with site(tmp_path) as mesh:
        other = mesh.datacenters.add("eu", has_key=False)
        await other.start()
        await peer(mesh.dc1, other, "us", "eu")
        sidecar = (await mesh.start("db-1")).sidecar
        await mesh.silent("services", "export", "-name", "db", "-consumer-peers", "eu")
        entry = {
            "Kind": "service-intentions",
            "Name": "db",
            "Sources": [{"Name": "web", "Peer": "eu", "Action": "allow"}],
        }
        await mesh.dc1.put("/v1/config", entry)
        await eventually(lambda: sidecar.config.linked_trust)
        await mesh.enforced("intentions", "confirm", "-linked-trust", "db")
        mesh.mute("db-1")
        assert "confirm" in await mesh.behind("services", "unexport", "-name", "db")
        assert "confirm -linked-trust" in await mesh.behind("peering", "delete", "-name", "eu")
        mesh.mute("db-1", is_muted=False)
        await mesh.enforced("intentions", "confirm", "-linked-trust", "db")
        assert not sidecar.config.linked_trust


@pytest.mark.slow
async def test_one_worker_that_cannot_load_the_new_roots_confirms_nothing(tmp_path: Path) -> None:
    async with site(tmp_path) as mesh:
        group: Any = (await mesh.start("db-1", workers=2)).sidecar
        await mesh.enforced("intentions", "confirm", "-roots")
        pid = group.pool.pids[0]
        limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        assert (await mesh.lictor("ca", "rotate"))[0] == 0
        await eventually(lambda: len(group.config.roots), equals=2)
        code, output = await mesh.lictor("intentions", "confirm", "-roots", "-confirm-within=2s")
        assert (code, DB in output) == (7, True), output
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
        await mesh.enforced("intentions", "confirm", "-roots")
        assert group.pool.restarts == 0


@pytest.mark.slow
async def test_a_datacenter_that_lacks_an_earlier_revocation_confirms_nothing(tmp_path: Path) -> None:
    fitting = linked_revocations._fitting
    async with site(tmp_path, datacenters=2, clients=0) as mesh:
        await mesh.start("db-1", "server-1", "dc2")
        await mesh.enforced("identity", "revoke", "-service", "cron")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                linked_revocations,
                "_fitting",
                lambda rows, room: fitting([row for row in rows if row.value != "web"], room),
            )
            await mesh.behind("identity", "revoke", "-service", "web")
            await mesh.dc1.put("/v1/connect/revocations", {"Kind": "service", "Value": "job"})
            code, output = await mesh.lictor("intentions", "confirm", "-revocations", "-confirm-within=2s")
            assert (code, "the change has not reached this datacenter" in output) == (7, True), output
        assert (await mesh.lictor("identity", "restore", "-service", "web"))[0] == 0
        await mesh.enforced("intentions", "confirm", "-revocations")


@pytest.mark.slow
async def test_why_and_status_say_when_they_cannot_tell_whether_a_denial_is_enforced(tmp_path: Path) -> None:
    async def fail(*_: Any) -> None:
        raise error

    async def why(token: str | None = None) -> str:
        return " ".join((await mesh.lictor("why", "web", "db", token=token))[1].split())

    async with site(tmp_path, acl=True, clients=0) as mesh:
        await mesh.start("db-1", "server-1")
        await mesh.start("web-1", "server-1", upstreams=(UpstreamSpec("db"),))
        await mesh.enforced(*DENY)
        assert "Not verified" not in await why()

        error: Exception
        for error, is_failure in ((NoLeader(), True), (Refused("Permission denied"), False)):  # noqa: B007
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr("node.observability.diagnosis.collector.enforcement.get_enforcement", fail)
                assert "Not verified: that the proxies of db enforce this" in await why()
                output = " ".join((await mesh.lictor("status"))[1].split())
                assert "db are denied" not in output
                assert ("cannot tell whether the proxies" in output) == is_failure, output


@pytest.mark.slow
async def test_why_does_not_hide_that_a_hidden_proxy_is_behind(tmp_path: Path) -> None:
    text = 'service_prefix "" { policy = "read" intentions = "read" } node "server-1" { policy = "read" }'
    async with site(tmp_path, acl=True) as mesh:
        await mesh.dc1.put("/v1/acl/policy", {"Name": "narrow", "Rules": text})
        token = (await mesh.dc1.put("/v1/acl/token", {"Policies": [{"Name": "narrow"}]}))["SecretID"]
        await mesh.start("db-1")
        await mesh.start("db-2", "server-1")
        await mesh.start("web-1", "server-1", upstreams=(UpstreamSpec("db"),))
        await mesh.enforced("intentions", "confirm", on="3 proxies")
        mesh.mute("db-1")
        await mesh.behind(*DENY)
        output = " ".join((await mesh.lictor("why", "web", "db", token=token))[1].split())
        assert "Not verified: that the proxies of db enforce this" in output
        assert "client-1" not in output


@pytest.mark.slow
@pytest.mark.parametrize(("silent", "method"), [(AppliedReports, "_send"), (UpdateStream, "_send_ack")])
async def test_status_names_a_proxy_that_has_never_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, silent: type, method: str
) -> None:
    async def status() -> str:
        return " ".join((await mesh.lictor("status"))[1].split())

    async def is_named() -> bool:
        return "not known to be enforced by db-1-sidecar-proxy on client-1" in await status()

    monkeypatch.setattr(silent, method, lambda *_: asyncio.sleep(0))
    async with site(tmp_path) as mesh:
        await mesh.start("db-1")
        assert "enforced" not in await status(), "a proxy that has just started"
        await mesh.behind(*DENY)
        await eventually(is_named)


@pytest.mark.slow
async def test_a_new_process_confirms_nothing_while_the_old_one_serves_without_a_stream(tmp_path: Path) -> None:
    async with site(tmp_path) as mesh:
        old = await mesh.start("db-1")
        await mesh.enforced("intentions", "confirm")
        mesh.mute("db-1")  # both have this process's ID
        old.stream.announce_takeover()
        plan = replace_fields(old.plan, public=replace(old.plan.public, port=0))
        new = Runner(with_reserved_ports(plan), old.api, replaces=str(os.getpid()))
        mesh.sidecars["new"] = new, asyncio.ensure_future(new.run())
        try:
            await asyncio.wait_for(new.configured.wait(), PATIENCE_S)
            code, output = await mesh.lictor(*DENY, "-confirm-within=2s")
            assert not old.sidecar.config.intentions
            assert (code, DB in output) == (7, True), output
            new.finish_startup()
            await mesh.enforced(*DENY)
        finally:
            await mesh.stop("new")
