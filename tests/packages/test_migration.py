"""The migration guide's commands, from real Consul under systemd. Each test continues where the one before ended."""

import base64
import json
import shlex
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from tests.hosts.support_migration import APP_TOKEN, Attempt, until
from tests.packages.consul_datacenter import (
    CLIENTS,
    DENY,
    PROGRAMS,
    SERVERS,
    SERVICES,
    Datacenter,
    curl,
    programs_layer,
)
from tests.packages.guides import steps
from tests.support.system.machines import Machine, Machines

pytestmark = [
    pytest.mark.external,
    pytest.mark.skipif(not all(PROGRAMS.values()), reason="CONSUL_, VAULT_ or NOMAD_PROGRAM names no program"),
]

START, MOVE, FINISH = steps("getting-started/migrate-from-consul.md")
NOT_HELD = "! nft list table inet lictor_migrate 2>/dev/null"
RUNS_CONSUL = "pgrep -x consul"
RESTART_S = 20
SLOW_START = "/run/systemd/system/lictor-agent.service.d/slow.conf"


@pytest.fixture(scope="module")
def dc(installed: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Datacenter]:
    directory = tmp_path_factory.mktemp("migration")
    with Machines(Path(f"{programs_layer(directory / 'programs')}:{installed}")) as machines:
        datacenter = Datacenter(machines, directory)
        datacenter.start()
        for name in SERVERS:
            take_lock(datacenter, name, f"held/{name}")
        wait_for_traffic(datacenter)
        yield datacenter


def take_lock(dc: Datacenter, host: str, key: str, ttl: str = "") -> str:
    """Lock a key with a session of the same name. Return the session's ID."""
    session: str = dc.api(host, "session/create", {"Name": key, "TTL": ttl, "LockDelay": "1s"})["ID"]
    until(lambda: dc.api(host, f"kv/{key}?acquire={session}", host), f"the lock {key}")
    return session


def lock_holders(dc: Datacenter) -> dict[str, str | None]:
    return {row["Key"]: row.get("Session") for row in dc.api("host-1", "kv/held/?recurse")}


def health_index(dc: Datacenter, host: str, query: str = "") -> int:
    """Return the index of the health of ``web``, which runs on a client's host."""
    headers = dc.hosts[host].wait_for(f"{curl(f'health/service/web?{query}')} -o /dev/null -D -")
    return int(headers.lower().partition("x-consul-index:")[2].split()[0])


def wait_for_traffic(dc: Datacenter) -> None:
    """Wait until every application has called both instances, written and locked, and Vault has stored a secret."""
    since = time.monotonic()
    expected = {(host, "call", callee) for host in SERVICES for callee in ("server-1", "host-1")}
    expected |= {(host, kind, "") for host in SERVICES for kind in ("write", "lock")} | {("host-1", "secret", "")}

    def missing() -> set[tuple[str, str, str]]:
        recent = [item for item in dc.attempts() if item.succeeded and item.started > since]
        return expected - {(item.host, item.kind, item.detail if item.kind == "call" else "") for item in recent}

    try:
        until(lambda: not missing(), "traffic")
    except AssertionError:
        pytest.fail(f"no success: {sorted(missing())}")


def wait_for_services(dc: Datacenter, host: str) -> None:
    for name, nodes in (("vault", 3), ("nomad", 3), ("nomad-client", 1), ("api", 2)):
        until(
            lambda: len({row["Node"]["Node"] for row in dc.api(host, f"health/service/{name}?passing")}) == nodes,  # noqa: B023
            f"{nodes} nodes with {name}",
        )


def outages(dc: Datacenter, since: float) -> dict[str, float]:
    """Return the longest time between two successes, for each host's API, DNS, outgoing calls and writes."""
    times: dict[str, list[float]] = {}
    for probe in (*dc.attempts("probes"), *(item for item in dc.attempts() if item.kind in ("call", "write"))):
        if probe.succeeded and probe.ended > since - 1:
            times.setdefault(f"{probe.host} {probe.kind}", []).append(probe.ended)
    return {name: round(max(b - a for a, b in pairwise(ends)), 1) for name, ends in sorted(times.items())}


def is_expected(failure: Attempt) -> bool:
    """Whether a call was denied, another host had the lock, or Vault, on the servers' hosts, had no leader."""
    return failure.kind in ("denied", "secret") or (failure.kind == "lock" and failure.detail == "OSError('false')")


def require_nothing_lost(dc: Datacenter) -> None:
    attempts = dc.attempts()

    def acknowledged(kind: str) -> list[str]:
        return [item.detail for item in attempts if item.succeeded and item.kind == kind]

    stored = {base64.b64decode(row["Value"]).decode() for row in dc.api("host-2", "kv/app/written?recurse")}
    assert set(acknowledged("write")) - stored == set()
    assert set(acknowledged("secret")) - dc.secrets() == set()
    assert [(a, b) for a, b in pairwise(sorted(acknowledged("lock"))) if b[0] < a[1]] == []
    assert acknowledged("denied") == []


def kill_at(machine: Machine, command: str, line: str) -> None:
    """Run a command, and kill it once it has printed a line."""
    machine.shell(f"""
        : >output
        {command} >>output 2>&1 &
        until grep -q '{line}' output; do kill -0 $! || {{ cat output; exit 1; }}; sleep 0.05; done
        kill -9 $!
    """)


def test_lictor_starts_beside_consuls_servers(dc: Datacenter) -> None:
    first = dc.hosts["server-1"]
    assert "management token" in first.shell("lictor migrate start -token wrong", check=False).stderr
    assert "lictor migrate start, on server-2, server-3" in first.shell(START.script).stdout
    dc.on_each(SERVERS[1:], lambda machine: machine.shell(START.script))
    assert "Both sides are in sync" in first.shell(START.script).stdout
    assert "On Consul: host-1, host-2" in first.shell("lictor status", check=False).stdout
    assert all(lock_holders(dc).values())
    first.shell("lictor lock app/on-server lictor kv put app/forwarded yes")
    assert "still run Consul" in first.shell(FINISH.script, check=False).stderr


@pytest.mark.parametrize(("port", "verdict"), [(8310, "drop"), (8311, "reject")])
def test_a_dry_run_finds_a_firewall(dc: Datacenter, port: int, verdict: str) -> None:
    host = dc.hosts["host-2"]
    host.shell("nft 'table inet wall { chain out { type filter hook output priority 0; }; }'")
    host.shell(f"nft add rule inet wall out tcp dport {port} {verdict}")
    done = host.shell(f"{MOVE.script.strip()} -dry-run", check=False)
    host.shell("nft delete table inet wall")
    assert done.returncode == 1
    assert f"{dc.hosts['server-1'].host.address}:{port}" in done.stderr


def test_hosts_move_and_can_go_back(dc: Datacenter, record_property: Callable[[str, object], None]) -> None:
    wait_for_services(dc, "host-1")
    first = dc.hosts["host-1"]
    move = MOVE.script.strip()
    assert "lictor-sidecar@app.service replaces app-proxy.service" in first.shell(f"{move} -dry-run").stderr
    assert "get allow from this host's files" in first.shell(move, check=False).stderr
    first.write("/etc/consul.d/policy.hcl", DENY.encode())
    for step in ("Draining", "Stopping Consul", "Starting Lictor"):
        kill_at(first, f"{move} -drain 1s", step)
    first.shell(f"{move} -drain 1s; ! {RUNS_CONSUL}")
    wait_for_traffic(dc)
    first.shell("""echo 'service { name = "added" }' >/etc/lictor/agent.d/added.hcl; systemctl reload consul""")
    assert "added.hcl" in first.shell(f"{move} -back", check=False).stderr
    first.shell("cp /etc/lictor/agent.d/added.hcl /etc/consul.d; chown consul /etc/consul.d/added.hcl")
    first.shell(f"{move} -drain 1s -back; {RUNS_CONSUL}; ! pgrep -u lictor")

    began_at = time.monotonic()
    output = dc.machines.type(MOVE.where, f"{MOVE.script.strip()} 2>&1")
    assert "Outgoing calls were interrupted for" in output
    wait_for_traffic(dc)
    wait_for_services(dc, "host-1")
    record_property("outages_s", outages(dc, began_at))
    print(output, outages(dc, began_at))
    assert [
        item for item in dc.attempts() if item.kind == "call" and item.started > began_at and not item.succeeded
    ] == []


def test_a_handover_is_cancelled_if_the_command_or_the_leader_is_killed(dc: Datacenter) -> None:
    first = dc.hosts["server-1"]
    kill_at(first, FINISH.script.strip(), "Copying keys")
    first.wait_for("{ lictor status || true; } | grep 'cancelled: lictor migrate finish has not begun'")
    wait_for_traffic(dc)

    address = first.shell("lictor operator raft list-peers | awk '/leader/ { print $3 }'").stdout.partition(":")[0]
    (leader,) = (machine for machine in dc.hosts.values() if machine.host.address == address)
    kill_at(first, FINISH.script.strip(), "Copying keys")
    leader.wait_for("nft list table inet lictor_migrate")
    leader.shell("systemctl kill --signal=KILL lictor-agent")
    dc.on_each(SERVERS, lambda machine: machine.wait_for(NOT_HELD))
    wait_for_traffic(dc)
    require_nothing_lost(dc)


def test_consul_returns_if_a_server_cannot_take_over_or_does_not_stop_it(dc: Datacenter) -> None:
    assert all(lock_holders(dc).values())
    last = dc.hosts["server-3"]
    last.shell("install -o consul -m 700 /bin/true /etc/consul.d/handler")
    last.write("/etc/consul.d/watch.hcl", b'watches = [{ type = "nodes" args = ["/etc/consul.d/handler"] }]')
    refusal = dc.hosts["server-1"].shell(FINISH.script, check=False).stderr
    assert "server-3 cannot take over from Consul: checks or watches use /etc/consul.d/handler" in refusal
    last.shell("rm /etc/consul.d/watch.hcl; systemctl stop lictor-migrate")
    assert "handover is cancelled" in dc.hosts["server-1"].shell(FINISH.script, check=False).stderr
    last.shell("systemctl start lictor-migrate")
    dc.on_each(SERVERS, lambda machine: machine.wait_for(f"{NOT_HELD} && {RUNS_CONSUL}"))
    wait_for_traffic(dc)
    require_nothing_lost(dc)
    for key, session in lock_holders(dc).items():
        if not session:  # Consul may elect a leader before all of its servers are back, and fail the last one
            print("Consul has released", key)
            take_lock(dc, key.removeprefix("held/"), key)


def test_the_handover_loses_nothing(dc: Datacenter, record_property: Callable[[str, object], None]) -> None:
    wait_for_services(dc, "host-1")
    holders = lock_holders(dc)
    assert all(holders.values())
    slow_start = f"[Service]\nExecStartPre=/bin/sleep {RESTART_S}\n"
    for name in SERVERS:
        dc.hosts[name].shell(f"mkdir -p $(dirname {SLOW_START})")
        dc.hosts[name].write(SLOW_START, slow_start.encode())
        dc.hosts[name].shell("systemctl daemon-reload")
    expiring = take_lock(dc, "server-3", "expiring", ttl="10s")
    renewals = f"while sleep 1; do {curl(f'session/renew/{expiring}', {})}; done"
    dc.hosts["server-3"].shell(f"systemd-run --unit renewals sh -c {shlex.quote(renewals)}")
    lasting = take_lock(dc, "server-2", "lasting", ttl="1h")
    consuls_index = health_index(dc, "server-2")

    began_at = time.monotonic()
    output = dc.machines.type(FINISH.where, f"{FINISH.script.strip()} 2>&1")
    assert time.monotonic() - began_at > len(SERVERS) * RESTART_S
    dc.on_each(SERVERS, lambda machine: machine.shell(f"rm {SLOW_START}; systemctl daemon-reload"))
    dc.hosts["server-3"].shell("systemctl stop renewals")
    assert "lictor secure" in output
    assert lock_holders(dc) == holders
    before, _, after = output.partition("Copying keys")
    assert f"{expiring} (expiring) on server-3 has a TTL" in before
    assert f"{lasting} (lasting) on server-2 has a TTL" in before
    assert f"{expiring} (expiring) on server-3 has ended" in after
    assert lasting not in after
    assert "held/" not in output
    print("index of a health watch:", consuls_index, health_index(dc, "server-2"))
    check = {"Name": "added", "ServiceID": "app", "TTL": "1h", "Status": "passing"}
    dc.api("host-2", "agent/check/register", check, token=APP_TOKEN)
    assert health_index(dc, "server-2", f"index={consuls_index}") > consuls_index
    wait_for_traffic(dc)
    record_property("outages_s", outages(dc, began_at))
    print(output, outages(dc, began_at))
    require_nothing_lost(dc)
    on_clients = [item for item in (*dc.attempts(), *dc.attempts("probes")) if item.host in CLIENTS]
    failures = [item for item in on_clients if item.started > began_at and not item.succeeded]
    assert [item for item in failures if not is_expected(item)] == []
    wait_for_services(dc, "server-2")
    assert sorted(row["Node"] for row in dc.api("host-1", "catalog/nodes")) == [*CLIENTS, *SERVERS]


def test_everything_works_after_a_reboot_of_every_host(dc: Datacenter) -> None:
    dc.on_each(SERVERS, lambda machine: machine.wait_for("! systemctl is-enabled lictor-migrate"))
    sessions = [session["ID"] for session in dc.api("host-1", "session/list") if not session["TTL"]]
    dc.on_each((*SERVERS, *CLIENTS), Machine.reboot)
    for session in sessions:  # it may have held the lock, and its node is back before it is missed
        dc.api("host-1", f"session/destroy/{session}", {})
    dc.on_each(SERVERS, dc.unseal)
    wait_for_traffic(dc)
    wait_for_services(dc, "host-2")
    require_nothing_lost(dc)
    dc.machines.type("every host", f"! {RUNS_CONSUL} && systemctl reload consul")
    registered = "curl -sf --cacert /etc/nomad.pem https://127.0.0.1:8501/v1/catalog/service/nomad-client"
    dc.hosts["host-2"].wait_for(f"{registered} | grep host-2")


def test_the_cluster_is_like_one_from_setup(dc: Datacenter) -> None:
    server = dc.hosts["server-1"]
    dc.on_each(SERVERS, lambda machine: machine.wait_for("ls /var/lib/lictor-backup/*"))
    tokens = dc.api("server-1", "acl/tokens")
    managing = [row["Description"] for row in tokens if "global-management" in str(row.get("Policies"))]
    *of_hosts, first_token = sorted(managing)
    assert of_hosts == [f"Host {name}: management" for name in SERVERS]
    assert first_token in ("Master Token", "Initial Management Token")  # a current Consul uses the second name
    server.shell("for n in 1 2 3; do lictor services allow shop -node server-$n; done")
    server.shell("lictor services allow shop -node host-1; lictor intentions create shop api")
    dc.hosts["host-1"].shell("lictor services add shop -upstream api:21500")
    dc.hosts["host-1"].wait_for("exec 3<>/dev/tcp/127.0.0.1/21500; echo >&3; head -c 4 <&3 | grep -E 'host|serv'")
    server.shell("lictor secure -dry-run -recovery-file lictor-recovery.key")


def test_setup_https_keeps_consuls_certificate(dc: Datacenter) -> None:
    server = dc.hosts["server-2"]
    assert "No changes" in server.shell("lictor setup https").stdout
    assert "has its own certificate" in server.shell("lictor setup https -name mesh.example", check=False).stderr
    server.shell("lictor setup https -port 9443; systemctl restart lictor-agent")
    server.wait_for("curl -sf --cacert /etc/consul.d/consul-agent-ca.pem https://127.0.0.1:9443/v1/status/leader")
    assert "does not serve HTTPS" in server.shell("lictor setup https -remove").stdout
    server.shell("! ss -ltn | grep -E ':(8501|9443) '")


@pytest.mark.parametrize(("name", "flags"), [("host-1", ""), ("server-3", "-name '*.mesh.example'")])
def test_setup_https_issues_a_certificate_if_consul_had_no_https(dc: Datacenter, name: str, flags: str) -> None:
    host = dc.hosts[name]
    host.shell("sed -i '/https = /d' /etc/lictor/agent.d/*; systemctl restart lictor-agent")
    result = json.loads(host.shell(f"lictor setup https -json {flags}").stdout)
    host.shell("systemctl restart lictor-agent")
    host.wait_for(f"curl -sf --cacert {result['CAFile']} {result['Address']}/v1/status/leader")
    assert "No changes" in host.shell(f"lictor setup https {flags}").stdout
