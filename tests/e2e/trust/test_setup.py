"""`lictor setup`, `services add` and `expel` with real processes, without systemd."""

import json
import re
import socketserver
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.commands.check.finding import OK, SKIPPED
from cli.errors import Rejected, UserFacingError
from node.host.directory import HostDirectory
from node.host.host_socket import socket_address
from tests.support.apps.threads import serving
from tests.support.diagnosis.advice import commands_in
from tests.support.nodes.agent_process import AgentProcess
from tests.support.nodes.set_up_hosts import SetUpHost, follow, set_up_hosts
from tests.support.nodes.setup_calls import Echo, call, echoes, is_allowed, is_listening, resolves
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


@dataclass
class SetUpHosts:
    """`api` runs on the server, and `web` on two hosts, which call it at their ports."""

    server: SetUpHost
    webs: list[SetUpHost]
    ports: list[int]
    spare: SetUpHost


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SetUpHosts]:
    with (
        set_up_hosts(tmp_path_factory.mktemp("setup"), "server-1", "web-1", "web-2", "spare") as hosts,
        serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo)) as app_port,
    ):
        server, *webs, spare = hosts
        ports, sidecar_ports = free_ports(2), free_ports(3)
        assert "1 of the 3 servers" in server.set_up_server()
        server.shell(f"""
            lictor join-token create -name web-pool -services web -node-prefix web- -ttl never >join.token
            lictor services add api -port {app_port} -sidecar-port {sidecar_ports.pop()}
            lictor intentions create web api
        """)
        for host, port in zip(webs, ports, strict=True):
            assert "This host may run web" in host.join(server.home / "join.token")
            host.shell(f"lictor services add web -upstream api:{port} -sidecar-port {sidecar_ports.pop()}")
            wait_until(partial(is_allowed, port))
        yield SetUpHosts(server, webs, ports, spare)


def test_dns_works_on_every_host(mesh: SetUpHosts) -> None:
    assert all(resolves(host, "api.service.consul") for host in (mesh.server, *mesh.webs))


def test_check_on_a_client_skips_what_its_token_may_not_read(mesh: SetUpHosts) -> None:
    report = json.loads(mesh.webs[0].shell("lictor check -json || true"))
    statuses = {row["Name"]: row["Status"] for row in report["Findings"]}
    assert (statuses["agent"], statuses["raft"]) == (OK, SKIPPED)


def test_status_on_a_client_does_not_count_a_replaced_server(mesh: SetUpHosts) -> None:
    servers = mesh.server.api(mesh.server.token("management"))
    web = mesh.webs[0].api(mesh.webs[0].token("dns"))
    down = {"CheckID": "serfHealth", "Name": "Serf Health Status", "Status": "critical"}
    rows = {"Node": "old", "Address": "127.0.0.9", "Service": {"Service": "consul", "Port": 8300}, "Check": down}
    servers.put("/v1/catalog/register", rows)
    try:
        wait_until(lambda: "server-removed" in web.get("/v1/mesh/status").text)
        assert web.get("/v1/mesh/status").json()["Servers"] == 1
        assert "no longer vote: old" in mesh.server.shell("lictor check || true")
        problems = servers.get("/v1/mesh/status").json()["Troubles"]
        (remedy,) = (problem["Remedy"] for problem in problems if problem["Code"] == "server-removed")
        assert commands_in(remedy)[0] == ["expel", "old"]
        mesh.server.shell("lictor expel old")
        wait_until(lambda: "server-removed" not in web.get("/v1/mesh/status").text)
    finally:
        servers.put("/v1/catalog/deregister", {"Node": "old"})


def test_root_operates_its_own_host_and_no_other(mesh: SetUpHosts) -> None:
    web = mesh.webs[0]
    web.shell("lictor reload; lictor info; lictor debug -duration 1s")
    web.shell("lictor maint -enable -service web; lictor services add web; lictor maint -disable -service web")
    file = HostDirectory(web.directory).socket
    assert file.stat().st_mode & 0o777 == 0o600
    address = f"unix://{socket_address(file)}"
    root = Api(address, token=web.token("dns"))
    root.put("/v1/agent/maintenance", params={"enable": "false"})
    for other in (web.api(web.token("dns")), Api(address), Api(address, token=web.token("service/web"))):
        with pytest.raises(Rejected, match="Permission denied"):
            other.put("/v1/agent/maintenance", params={"enable": "true"})
    for path, body in (
        ("/v1/catalog/deregister", {"Node": "web-2"}),
        ("/v1/agent/force-leave/web-2", None),
        ("/v1/agent/service/register", {"Name": "api"}),
    ):
        with pytest.raises(Rejected, match="Permission denied"):
            root.put(path, body)


def test_flags_change_only_their_part_of_a_definition(mesh: SetUpHosts) -> None:
    server = mesh.server
    app_port, new_port, sidecar_port, upstream_port = free_ports(4)
    upstream = {"destination_name": "api", "local_bind_port": upstream_port, "config": {"connect_timeout_ms": 700}}
    definition = {
        "name": "shop",
        "port": app_port,
        "meta": {"team": "sales"},
        "check": {"id": "deployed", "name": "deployed", "ttl": "1h"},
        "connect": {"sidecar_service": {"port": sidecar_port, "proxy": {"upstreams": [upstream]}}},
    }
    (server.home / "shop.json").write_text(json.dumps({"service": definition}))
    server.shell(f"""
        lictor services add shop.json -tag v1 -check-http /health
        lictor services add shop -tag v2 -port {new_port} -upstream api:{upstream_port}
    """)
    api = server.api(server.token("management"))
    sidecar = api.get("/v1/agent/service/shop-sidecar-proxy").json()
    assert (sidecar["Tags"], sidecar["Meta"], sidecar["Port"]) == (["v2"], {"team": "sales"}, sidecar_port)
    assert sidecar["Proxy"]["LocalServicePort"] == new_port
    assert sidecar["Proxy"]["Upstreams"][0]["Config"] == upstream["config"]

    def checks() -> dict[str, str]:
        rows = api.get("/v1/agent/checks").json().values()
        return {row["Type"]: row["Output"] for row in rows if row["ServiceID"] == "shop"}

    wait_until(lambda: str(new_port) in checks()["http"])
    assert "No changes" not in server.shell("lictor services add shop -check-http ''")
    assert checks().keys() == {"ttl"}
    server.shell("lictor services deregister -id shop; lictor services remove shop")
    assert not is_listening(upstream_port)
    (server.directory / "run/lictor-sidecar@shop.pid").unlink()  # other tests inspect each of these processes


def test_a_host_has_only_the_rights_of_its_services(mesh: SetUpHosts) -> None:
    web = mesh.webs[0]
    assert "its join token did not name that service" in web.shell("lictor services add api", status=1)
    assert "server-1" in web.shell("lictor members")
    for token in ("", web.token("dns"), web.token("service/web")):
        for path, body in (("/v1/kv/key", b"value"), ("/v1/agent/service/register", {"Name": "api"})):
            with pytest.raises(Rejected, match="Permission denied"):
                web.api(token).put(path, body)
        with pytest.raises(Rejected, match="Permission denied"):
            web.api(token).get("/v1/agent/connect/ca/leaf/api")
    with pytest.raises(Rejected, match="Permission denied"):
        mesh.server.api().put("/v1/kv/key", b"value")


def test_a_server_allows_one_host_another_service(mesh: SetUpHosts) -> None:
    server, (web, other) = mesh.server, mesh.webs
    allow = "lictor services allow cart -node web-1 -json"
    assert [json.loads(server.shell(allow))["Changed"] for _ in range(2)] == [True, False]
    for host, proof in ((web, other), (other, web), (other, other)):
        root = Api(f"unix://{socket_address(HostDirectory(host.directory).socket)}", token=host.token("dns"))
        body = {"Service": "cart", "HostToken": proof.token("dns")}
        assert root.put("/v1/agent/service-token", body).json() == {"SecretID": ""}
    root = Api(f"unix://{socket_address(HostDirectory(web.directory).socket)}", token=web.token("dns"))
    body = {"Service": "cart", "HostToken": web.token("service/web")}
    assert root.put("/v1/agent/service-token", body).json() == {"SecretID": ""}
    output = web.shell(f"lictor services add cart -sidecar-port {free_ports(1)[0]}; lictor services remove cart")
    assert "lictor services disallow cart -node web-1" in output
    assert json.loads(server.shell("lictor services disallow cart -node web-1 -json"))["Changed"]
    with pytest.raises(Rejected):
        server.api(web.token("service/cart")).get("/v1/acl/token/self")
    for name in ("tokens/service/cart", "run/lictor-sidecar@cart.pid"):  # other tests inspect these
        (web.directory / name).unlink()


def test_removing_a_service_from_a_server_deletes_its_token(mesh: SetUpHosts) -> None:
    server = mesh.server
    server.shell(f"lictor services add cart -sidecar-port {free_ports(1)[0]}")
    secret = server.token("service/cart")
    assert "Deleted this host's token" in server.shell("lictor services remove cart")
    assert json.loads(server.shell("lictor services remove cart -json 2>/dev/null")) == {"Changed": False}
    with pytest.raises(Rejected):
        server.api(secret).get("/v1/acl/token/self")
    assert not (server.directory / "tokens/service/cart").exists()
    (server.directory / "run/lictor-sidecar@cart.pid").unlink()


def test_a_missing_upstream_is_added_as_why_advises(mesh: SetUpHosts) -> None:
    server = mesh.server
    sidecar_port, port = free_ports(2)
    server.shell(f"lictor services add shop -sidecar-port {sidecar_port}")
    advice = server.shell("lictor why shop api", status=13)
    assert "lictor services add shop -id shop -upstream api:PORT" in advice
    add = f"lictor services add shop -id shop -upstream api:{port}"
    assert "lictor intentions create shop api" in server.shell(add)
    server.shell("lictor intentions create shop api")
    assert "intentions create" not in server.shell(f"lictor services add shop -upstream api:{port}")
    wait_until(lambda: is_allowed(port))
    server.shell("lictor services remove shop; lictor intentions delete shop api")
    (server.directory / "run/lictor-sidecar@shop.pid").unlink()


def test_a_second_bootstrap_names_the_reset_file_that_allows_it(mesh: SetUpHosts) -> None:
    server = mesh.server
    advice = server.shell("lictor acl bootstrap >/dev/null 2>&1 || true; lictor acl bootstrap", status=1)
    index, file = re.findall(r"write (\d+) to (\S+),", advice)[0]
    Path(file).write_text(index)
    server.shell("lictor acl bootstrap >/dev/null")


def test_the_audit_log_names_the_token_of_a_registration(mesh: SetUpHosts) -> None:
    api = mesh.server.api(mesh.server.token("management"))
    records = api.get("/v1/operator/audit-log", {"object": "service/web"}).json()["Records"]
    assert records
    assert all(record["Actor"]["AccessorID"] and record["Actor"]["Node"] for record in records)


def test_secrets_are_only_in_private_files(mesh: SetUpHosts) -> None:
    hosts = (mesh.server, *mesh.webs)
    files = [path for host in hosts for path in (host.directory / "tokens").rglob("*") if path.is_file()]
    files.append(mesh.server.home / "join.token")
    assert {path.stat().st_mode & 0o777 for path in files} == {0o600}
    visible = "".join(host.transcript for host in hosts)
    for host in hosts:
        for file in host.directory.glob("run/*.pid"):
            visible += file.with_suffix(".log").read_text()
            visible += "".join(
                Path(f"/proc/{int(file.read_text())}/{part}").read_text() for part in ("cmdline", "environ")
            )
    assert [path for path in files if path.read_text().strip().partition("@")[0] in visible] == []


def test_repeating_the_commands_changes_nothing(mesh: SetUpHosts) -> None:
    server, web = mesh.server, mesh.webs[0]

    def state() -> dict[Path, bytes]:
        patterns = ("cluster.toml", "tls/*", "tokens/dns", "tokens/management", "tokens/*/*", "run/*.pid")
        paths = (path for host in (server, web) for pattern in patterns for path in host.directory.glob(pattern))
        return {path: path.read_bytes() for path in paths}

    before = state()
    assert json.loads(server.set_up_server("-json 2>/dev/null")) == {"Changed": False}
    output = web.join(server.home / "join.token")
    assert "has already joined" in output
    assert "No changes" in output
    output = web.shell(f"lictor services add web -upstream api:{mesh.ports[0]}; lictor services add web")
    assert output.count("No changes") == 2
    assert json.loads(server.shell("lictor services add api -json 2>/dev/null")) == {"Changed": False}
    taken = f"lictor services add web -id web2 -sidecar-port {mesh.ports[0]}"
    assert "belongs to the upstream api of web" in web.shell(taken, status=1)
    assert "nothing was changed" in web.shell(f"lictor services add web -upstream api:{mesh.ports[1]}", status=1)
    assert state() == before
    assert is_allowed(mesh.ports[0])
    assert "already set up with -datacenter dc1" in server.shell("lictor setup server -datacenter dc2", status=2)
    assert "already belongs to a node" in web.shell("lictor setup server", status=1)


def test_a_host_returns_after_a_reboot_and_a_service_can_change(mesh: SetUpHosts) -> None:
    web, (port,) = mesh.webs[0], free_ports(1)
    web.stop()
    assert "No changes" not in web.shell("lictor setup join")
    wait_until(lambda: is_listening(mesh.ports[0]) and is_allowed(mesh.ports[0]))
    web.shell(f"lictor services add web -upstream api:{port}")
    wait_until(lambda: is_allowed(port))
    web.shell(f"lictor services add web -upstream api:{mesh.ports[0]}")
    wait_until(lambda: is_allowed(mesh.ports[0]))


def test_a_consul_configuration_joins_with_a_token_file(mesh: SetUpHosts, tmp_path: Path) -> None:
    host = mesh.spare
    config = {
        "node_name": "web-consul",
        "data_dir": str(tmp_path / "data"),
        "bind_addr": "127.0.0.1",
        "join_token_file": str(mesh.server.home / "join.token"),
        "ports": {"http": host.http_port, "dns": host.dns_port},
    }
    (tmp_path / "agent.json").write_text(json.dumps(config))
    with AgentProcess(tmp_path / "log", "-config-file", str(tmp_path / "agent.json")):
        wait_until(lambda: is_listening(host.http_port))
        wait_until(lambda: resolves(host, "api.service.consul"))
        with pytest.raises(Rejected, match="Permission denied"):
            host.api().put("/v1/kv/key", b"value")


def test_an_instance_is_revoked_on_one_node(mesh: SetUpHosts) -> None:
    server, revoked = mesh.server, mesh.webs[1]
    assert "reported no certificate" in server.shell("lictor identity revoke -service-id api -node web-2", status=1)
    with closing(call(mesh.ports[0])) as spared, closing(call(mesh.ports[1])) as cut:
        assert (echoes(spared), echoes(cut)) == (True, True)
        server.shell("lictor identity revoke -service-id web -node web-2")
        wait_until(lambda: not echoes(cut))
        assert echoes(spared)
    assert "instance web on web-2 is revoked" in server.shell("lictor why web api || true")
    with pytest.raises(Rejected, match="instance 'web' on web-2 is revoked"):
        revoked.api(revoked.token("service/web")).get("/v1/agent/connect/ca/leaf/web")
    assert (is_allowed(mesh.ports[0]), is_allowed(mesh.ports[1])) == (True, False)
    serial = json.loads(server.shell("lictor identity list -json"))[0]["Value"]
    server.shell(f"lictor identity revoke -serial {serial} -reason leaked")
    server.shell("lictor identity restore -service-id web -node web-2")
    (remaining,) = json.loads(server.shell("lictor identity list -json"))
    assert (remaining["Value"], remaining["Reason"]) == (serial, "leaked")
    server.shell(f"lictor identity restore -serial {serial}")
    wait_until(partial(is_allowed, mesh.ports[1]))


def test_expelling_a_host_cuts_it_off_and_spares_the_others(mesh: SetUpHosts) -> None:
    server, expelled = mesh.server, mesh.webs[1]
    with closing(call(mesh.ports[0])) as spared, closing(call(mesh.ports[1])) as cut:
        assert (echoes(spared), echoes(cut)) == (True, True)
        output = follow(server, "A client host is compromised")
        wait_until(lambda: not echoes(cut))
        assert echoes(spared)
    assert "lictor join-token revoke web-pool" in output
    assert (is_allowed(mesh.ports[0]), is_allowed(mesh.ports[1])) == (True, False)
    assert "web-2" not in server.shell("lictor members")
    for name in ("dns", "service/web"):
        with pytest.raises(UserFacingError, match="ACL not found"):
            server.api(expelled.token(name)).get("/v1/acl/token/self")
    assert "expelled" in expelled.join(server.home / "join.token", status=1)
    assert "web-2 was expelled" in expelled.shell("lictor status 2>&1 || true")
    expelled.shell(f"lictor setup join {expelled.flags} -rejoin -token-file {server.home / 'join.token'}")
    expelled.shell(f"lictor services add web -upstream api:{mesh.ports[1]} -sidecar-port {free_ports(1)[0]}")
    wait_until(lambda: is_allowed(mesh.ports[1]))
    assert "Removed service: web" in expelled.shell("lictor services remove web")
    with pytest.raises(ConnectionRefusedError):
        call(mesh.ports[1])


def test_a_lost_server_is_rebuilt_from_a_backup_and_the_recovery_file(mesh: SetUpHosts) -> None:
    server = mesh.server
    wait_until(lambda: any(server.directory.glob("backups/*.snap")), explain=lambda: "backups are scheduled")
    assert (server.home / "lictor-recovery.key").stat().st_mode & 0o777 == 0o600
    server.shell("lictor kv put kept yes; lictor snapshot save -encrypt backup.snap")
    lost_token, sidecar_log = server.token("management"), mesh.webs[0].directory / "run/lictor-sidecar@web.log"
    server.stop()
    server.shell("rm -r lictor")
    assert "will stop working" not in server.set_up_server("-restore backup.snap")
    with pytest.raises(UserFacingError, match="ACL not found"):
        server.api(lost_token).get("/v1/acl/token/self")
    assert server.shell("lictor kv get kept") == "yes\n"
    server.shell("lictor kv put kept changed")
    assert "was not restored" in server.set_up_server("-restore backup.snap")
    assert server.shell("lictor kv get kept") == "changed\n"
    server.shell(f"lictor services add restored -sidecar-port {free_ports(1)[0]}")
    for host in (server, mesh.webs[0]):
        wait_until(partial(resolves, host, "restored.service.consul"))
    assert "was deleted" not in sidecar_log.read_text()


def test_a_host_whose_token_is_gone_is_told_to_rejoin(mesh: SetUpHosts) -> None:
    host, api = mesh.webs[1], mesh.server.api(mesh.server.token("management"))
    accessor_id = mesh.server.api(host.token("dns")).get("/v1/acl/token/self").json()["AccessorID"]
    api.write("DELETE", f"/v1/acl/token/{accessor_id}")
    host.stop()
    assert "no longer exists" in host.join(mesh.server.home / "join.token", status=1)


def test_a_leaked_join_token_is_revoked(mesh: SetUpHosts) -> None:
    mesh.server.shell("lictor snapshot save before.snap")
    assert "web-pool" in follow(mesh.server, "A join token has leaked")
    mesh.server.shell("lictor snapshot restore before.snap")
    assert "was revoked" in mesh.spare.join(mesh.server.home / "join.token", status=1)


def test_a_leaked_management_token_is_replaced(mesh: SetUpHosts) -> None:
    old = mesh.server.token("management")
    mesh.server.shell("lictor snapshot save leaked.snap")
    api = mesh.server.api(old)
    accessor_id = api.get("/v1/acl/token/self").json()["AccessorID"][:-12] + "0" * 12
    grant = {"Description": "Host server-1: management", "Policies": [{"Name": "global-management"}]}
    leftover = api.put("/v1/acl/token", {"AccessorID": accessor_id, **grant}).json()["SecretID"]
    follow(mesh.server, "A management token has leaked")
    with pytest.raises(UserFacingError, match="ACL not found"):
        mesh.server.api(leftover).get("/v1/acl/token/self")
    assert "will stop working" not in mesh.server.shell("lictor snapshot restore leaked.snap")
    mesh.server.shell("lictor kv put key value")
    for host in (mesh.server, mesh.webs[0]):
        with pytest.raises(UserFacingError, match="ACL not found"):
            host.api(old).put("/v1/kv/key", b"value")


def test_removing_a_host_warns_of_its_tokens_until_it_is_expelled(mesh: SetUpHosts) -> None:
    server, web = mesh.server, mesh.webs[0]
    server.shell("lictor snapshot save before-expulsion.snap")
    web.stop()
    assert "lictor expel web-1" in server.shell("lictor force-leave web-1")
    server.shell("lictor expel web-1; lictor snapshot restore before-expulsion.snap")
    assert "web-1" not in server.shell("lictor members; lictor acl token list")
