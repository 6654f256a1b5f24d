"""A datacenter moves from real Consul, which ``CONSUL_PROGRAM`` names, while its applications keep working."""

import base64
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise

import pytest

from tests.hosts.support_migration import APP_TOKEN, CONSUL, WAIT_S, Datacenter, api, curl, until
from tests.support.system.hosts import Host, Network

pytestmark = [
    pytest.mark.root,
    pytest.mark.slow,
    pytest.mark.external,
    pytest.mark.skipif(not CONSUL, reason="CONSUL_PROGRAM names no program"),
]

TLS_1_2_CALL = """
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname = False
context.maximum_version = ssl.TLSVersion.TLSv1_2
context.load_verify_locations(cadata=sys.argv[2])
context.load_cert_chain("leaf.pem")
with context.wrap_socket(socket.create_connection((sys.argv[1], 21000), 30)) as connection:
    connection.sendall(b"?")
    print(connection.recv(64).decode())
"""


@pytest.fixture
def datacenter() -> Iterator[Datacenter]:
    with Network() as network:
        datacenter = Datacenter(network)
        yield datacenter
        datacenter.print_logs()


def accepts_tls_1_2(caller: Host, callee: Host) -> bool:
    """Dial as Envoy does by default, with a certificate and the root of the caller's side."""
    leaf = api(caller, "agent/connect/ca/leaf/web")
    (caller.directory / "leaf.pem").write_text(leaf["PrivateKeyPEM"] + leaf["CertPEM"])
    root = api(caller, "connect/ca/roots")["Roots"][0]["RootCert"]
    done = caller.run(sys.executable, "-c", TLS_1_2_CALL, callee.address, root, cwd=caller.directory, check=False)
    return done.stdout.strip() == callee.name


def is_down(server: Host, host: Host) -> bool:
    checks = api(server, f"health/node/{host.name}")
    return checks is not None and all(check["Status"] == "critical" for check in checks)


def register_orphan(host: Host) -> str:
    """Register a service, and delete its token. Return the secret, which the agent caches for a while."""
    token = api(host, "acl/token", {"Policies": [{"Name": "app"}]})
    register = partial(api, host, "agent/service/register", {"Name": "orphan"}, token=token["SecretID"])
    until(register, "the new token on the follower that the agent asks")
    until(lambda: api(host, "catalog/service/orphan"), "the service in Consul")
    assert api(host, f"acl/token/{token['AccessorID']}", {}, method="DELETE")
    return token["SecretID"]


def move_there_and_back(dc: Datacenter, host: Host, server: Host) -> None:
    assert api(host, "agent/service/register", {"Name": "early", "Check": {"TTL": "1h"}})
    assert api(host, "agent/check/pass/service:early", {})
    dc.move(host, server)
    assert api(host, "agent/checks")["service:early"]["Status"] == "passing"
    assert api(host, "agent/service/deregister/early", {})
    assert api(host, "agent/service/register", {"Name": "late", "Check": {"TTL": "1h"}}, token=APP_TOKEN)
    until(lambda: api(dc.consul[0], "health/service/late"), "the new service in Consul")
    assert api(dc.consul[0], "health/service/late?passing") == []
    assert api(host, "agent/check/pass/service:late", {})
    until(lambda: api(dc.consul[0], "health/service/late?passing"), "its health in Consul")
    dc.move(host, server, "-back")
    assert set(api(host, "agent/services")) == {"app", "app-sidecar-proxy", "late"}
    assert api(host, "agent/checks")["service:late"]["Status"] == "passing"


def hand_over(dc: Datacenter, server: Host) -> None:
    """Finish while one host holds a lock, and another watches it."""
    holder, rival, _ = dc.hosts
    own, other = (api(host, "session/create", {"TTL": "10m"}, token=APP_TOKEN)["ID"] for host in (holder, rival))
    assert api(holder, f"kv/app/leader?acquire={own}", 1) is True
    (before,) = api(rival, "kv/app/leader")
    watch = rival.start(*curl(f"kv/app/leader?index={before['ModifyIndex']}"), stdout=subprocess.PIPE)
    stop = "; ".join(f"ip netns pids {host.space} | xargs -r kill -9" for host in dc.consul)
    dc.run(server, "migrate", "finish", *dc.source, "-stop-consul", stop)
    assert api(rival, "kv/app/leader") == [before]
    assert api(rival, f"kv/app/leader?acquire={other}", 2) is False
    assert api(holder, f"session/renew/{own}", {}, token=APP_TOKEN)[0]["NodeChecks"] == ["serfHealth"]
    assert watch.poll() is None
    assert api(holder, f"kv/app/leader?release={own}", 3) is True
    (after,) = json.loads(watch.communicate(timeout=WAIT_S)[0])
    assert after["ModifyIndex"] > before["ModifyIndex"]


@pytest.mark.timeout(900)
def test_a_datacenter_moves_under_load(
    datacenter: Datacenter, record_property: Callable[[str, object], None]
) -> None:
    dc = datacenter
    first, second, third = dc.hosts
    dc.start()
    deleted_token = register_orphan(third)
    dc.wait_for_traffic()
    began_at = time.monotonic()
    leader = dc.leader(dc.lictor)
    server = next(host for host in dc.lictor if host is not leader)
    mirror = dc.start_mirror(server)
    until(lambda: api(server, "catalog/service/api") or mirror.poll(), "the first copy")

    (first.directory / "crash").touch()
    dc.move(first, server, expected="Running -start-lictor")
    dc.move(first, server)
    dc.wait_for_traffic()
    assert accepts_tls_1_2(third, first)
    status = dc.run(server, "status").stdout
    assert "On Consul: host-2, host-3\n  On Lictor: host-1\n" in status
    token = api(first, "acl/token", {"Policies": [{"Name": "app"}]})["SecretID"]
    assert api(dc.consul[0], "acl/token/self", token=token)
    assert "still run Consul" in dc.run(server, "migrate", "finish", *dc.source, "-stop-consul=:", check=False).stderr

    leader = dc.leader(dc.lictor)
    leader.kill_all()
    dc.wait_for_traffic()
    dc.start_server(leader)
    if leader is server:
        until(lambda: api(server, "catalog/service/api"), "the restarted server")
        mirror = dc.start_mirror(server)
    move_there_and_back(dc, second, server)
    dc.wait_for_traffic()
    mistake = second.directory / "lictor.d/mistake.hcl"
    mistake.write_text('default_intention_policy = "allow"')
    dc.move(second, server, expected="host-2 still runs Consul: the servers' default for intentions is deny")
    mistake.write_text("ports = 1")
    consul_pid = (second.directory / "consul.pid").read_text()
    dc.move(second, server, expected="cannot join, so Consul's was not stopped")
    assert (second.directory / "consul.pid").read_text() == consul_pid
    mistake.unlink()
    until(lambda: not api(third, "acl/token/self", token=deleted_token), "the end of the cached token")
    dc.move(third, server, expected="the token of service orphan no longer exists")
    assert api(third, "agent/service/register", {"Name": "orphan"}, token=APP_TOKEN)
    dc.move(third, server)
    dc.move(second, server)
    leader = dc.leader(dc.consul)
    leader.kill_all()
    until(lambda: is_down(server, leader), "Consul to notice the failure")
    dc.wait_for_traffic()

    handover_at = time.monotonic()
    hand_over(dc, server)
    dc.wait_for_traffic()
    assert mirror.wait(WAIT_S) == 0
    assert api(first, "acl/token/self", token=token)
    until(lambda: not accepts_tls_1_2(third, first), "the end of TLS 1.2")

    calls = dc.attempts("call", began_at)
    assert [call for call in calls if not call.succeeded] == []
    assert [call for call in dc.attempts("denied") if call.succeeded] == []
    assert [lookup for lookup in dc.attempts("lookup", began_at) if lookup.detail == 0] == []
    acknowledged = {write.detail for write in dc.attempts("write") if write.succeeded}
    stored = {base64.b64decode(row["Value"]).decode() for row in api(first, "kv/app/written?recurse")}
    assert acknowledged - stored == set()
    periods = sorted(attempt.detail for attempt in dc.attempts("lock") if attempt.succeeded)
    assert [(earlier, later) for earlier, later in pairwise(periods) if later[0] < earlier[1]] == []
    assert dc.allow(first, "web")
    until(lambda: any(call.succeeded for call in dc.attempts("denied")), "a call that only an intention denied")

    measured = {
        "calls": len(calls),
        "acknowledged_writes": len(acknowledged),
        "lock_periods": len(periods),
        "longest_call_s": max(call.ended - call.started for call in calls),
        "write_pause_s": max(write.ended - write.started for write in dc.attempts("write", handover_at)),
    }
    for name, value in measured.items():
        record_property(name, value)
    print(measured)
