"""From the last release to this one, back, and forward again, with the guide's commands and under traffic."""

import json
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.version import LICTOR_VERSION
from raftstate.model.levels import LEVEL
from tests.packages.guides import steps
from tests.support.nodes.released import PREVIOUS
from tests.support.system.machines import Machine, Machines

SERVERS = ("server-1", "server-2", "server-3")
SIDECARS = {"server-1": "api", "web": "web"}
PREVIEW, UPGRADE_SERVER, RELOAD, FINALIZE, DOWNGRADE, AWAIT_HEALTH = (
    step.script for step in steps("tasks/rolling-upgrade.md")
)
RECOVER = next(step.script for step in steps("tasks/operations.md") if step.title == "Lost quorum")
CALL = "curl -fsS --max-time 60 localhost:21000/greeting"
WRITE = 'curl -fsS --max-time 60 -H @writer -X PUT -d "$n" "localhost:8500/v1/kv/writes/$n"'
TRAFFIC = {
    "calls": f"{CALL} >>/run/calls 2>&1",
    "writes": f'((++n)); [ "$({WRITE})" != true ] || echo $n >>/run/writes',
}


@pytest.fixture
def machines(debian: Path, last_package: Path) -> Iterator[Machines]:
    """Three old servers and a client. The client keeps writing keys, and calling ``api`` on the first server."""
    with Machines(debian) as machines:
        for name in (*SERVERS, "web"):
            machines.add(name).upload(last_package)
        machines.type("every host", "apt-get install -y ./lictor_*.deb")
        first = """
            lictor setup server
            echo hello >/srv/greeting
            systemd-run --property=DynamicUser=yes python3 -m http.server -b 127.0.0.1 -d /srv 8080
            lictor services add api -port 8080
            echo '{"Kind": "service-defaults", "Name": "api", "Protocol": "http"}' | lictor config write -
            lictor intentions create web api
            lictor join-token create -services web >join.token && scp join.token web:
            lictor join-token create -role server -max-uses 2 >join.token
            for host in server-2 server-3; do scp join.token $host:; done
            echo "X-Consul-Token: $(cat /var/lib/lictor/tokens/management)" >writer && scp writer web:
        """
        machines.type("server-1", first)
        machines.type("server-2, server-3, web", "lictor setup join -token-file join.token")
        web = machines.by_name["web"]
        web.shell("lictor services add web -upstream api:21000; lictor setup dns; touch /run/calls /run/writes")
        web.wait_for(CALL)
        machines.by_name["server-1"].wait_for("lictor operator raft list-peers | grep -cw true | grep -x 3")
        for name, script in TRAFFIC.items():
            web.write(f"{name}.sh", f"until [ -e /run/stop ]; do {script}; sleep 0.2; done".encode())
            web.shell(f"systemd-run --same-dir --unit={name} bash {name}.sh")
        yield machines


def provide(machine: Machine, package: Path) -> None:
    machine.shell("rm lictor_*.deb")
    machine.upload(package)


def await_version(machines: Machines, name: str, version: str) -> None:
    """Wait until a host runs a version, and until traffic has passed since."""
    machines.by_name["server-1"].wait_for(f"lictor members | grep '^{name} .*alive.*{version}'")
    web = machines.by_name["web"]
    for log in TRAFFIC:
        count = web.read(f"/run/{log}").count(b"\n")
        web.wait_for(f"(($(wc -l </run/{log}) > {count + 1}))")


def take_failed_calls(machines: Machines) -> list[str]:
    """Return the errors since the last time."""
    log = machines.by_name["web"].shell("mv /run/calls /run/taken; touch /run/calls; cat /run/taken").stdout
    return [line for line in log.splitlines() if line != "hello"]


def upgrade(machines: Machines, package: Path, *names: str) -> None:
    for name in names:
        machine = machines.by_name[name]
        provide(machine, package)
        machine.shell(UPGRADE_SERVER if name in SERVERS else "apt-get install -y ./lictor_*.deb", timeout=600)
        if name in SIDECARS:
            machine.shell(RELOAD.replace("@api", f"@{SIDECARS[name]}"))
        await_version(machines, name, LICTOR_VERSION)
        assert not take_failed_calls(machines), f"in the upgrade of {name}"


def roll_back(machines: Machines, package: Path) -> None:
    for name in ("web", *SERVERS):
        machine = machines.by_name[name]
        provide(machine, package)
        machine.shell(DOWNGRADE)
        if name in SERVERS:
            machine.shell(AWAIT_HEALTH, timeout=300)
        machines.by_name["web"].wait_for(CALL)
        await_version(machines, name, PREVIOUS.version)
        assert not take_failed_calls(machines), f"in the rollback of {name}"


def rotate_node_ca(server: Machine) -> None:
    """Have this server rotate the CA, and wait until every node has a certificate from the new one."""
    leads = f"lictor operator raft list-peers | grep '^{server.host.name} .*leader'"
    server.wait_for(f"{leads} || {{ lictor operator raft transfer-leader -id {server.host.name}; false; }}")
    server.shell("lictor tls ca rotate")
    server.wait_for("lictor tls ca status | grep 'step 2' && ! lictor tls ca status | grep 'Waiting for'")


def assert_no_write_is_lost(machines: Machines) -> None:
    acknowledged = machines.by_name["web"].read("/run/writes").split()
    for name in SERVERS:
        server = machines.by_name[name]
        server.wait_for(f"lictor kv get -stale writes/{acknowledged[-1].decode()}")
        rows = json.loads(server.shell("lictor kv export -stale writes/").stdout)
        assert set(acknowledged) <= {b64decode(row["value"]) for row in rows}


def test_no_write_is_lost_in_an_upgrade_a_rollback_and_another_upgrade(
    machines: Machines, packages: Path, last_package: Path
) -> None:
    (package,) = packages.glob("*.deb")
    server = machines.by_name["server-1"]
    web = machines.by_name["web"]
    provide(server, package)
    server.shell(f"lictor snapshot save before.snap\n{PREVIEW}")

    upgrade(machines, package, "server-1")
    rotate_node_ca(server)
    upgrade(machines, package, "server-2", "server-3", "web")
    if PREVIOUS.level < LEVEL:
        server.wait_for("lictor status | grep 'rolled back'")
    token = server.shell("lictor acl token create -policy-name global-management -expires-ttl 2160h -json").stdout
    server.shell("lictor setup https")
    assert not take_failed_calls(machines)

    roll_back(machines, last_package)
    assert_no_write_is_lost(machines)
    accessor, secret = (json.loads(token)[field] for field in ("AccessorID", "SecretID"))
    server.shell(f"lictor acl token update -token {secret} -id {accessor} -description colleague")
    web.wait_for("getent hosts api.service.consul")

    upgrade(machines, package, *SERVERS, "web")
    server.shell(FINALIZE)
    server.wait_for("! lictor status | grep 'rolled back'")
    web.shell("touch /run/stop")
    web.wait_for("! systemctl is-active calls writes")
    assert_no_write_is_lost(machines)
    assert not take_failed_calls(machines)
    server.wait_for("lictor status")


def test_recoveries_in_a_mixed_cluster_reach_old_and_new_agents(machines: Machines, packages: Path) -> None:
    (package,) = packages.glob("*.deb")
    server = machines.by_name["server-1"]
    upgrade(machines, package, "server-1")
    machines.add("db").upload(package)
    machines.type("server-1", "lictor join-token create -services db >join.token && scp join.token writer db:")
    machines.type("db", "apt-get install -y ./lictor_*.deb; lictor setup join -token-file join.token")

    def await_agents(value: str) -> None:
        for name in ("web", "db"):
            read = "curl -fsS --max-time 5 -H @writer 'localhost:8500/v1/kv/stage?raw'"
            machines.by_name[name].wait_for(f"{read} | grep -x {value}")
            server.wait_for(f"lictor members | grep '^{name} .*alive'")

    server.shell("lictor kv put stage saved; lictor snapshot save mixed.snap; lictor kv put stage later")
    await_agents("later")
    server.shell("lictor snapshot restore mixed.snap")
    await_agents("saved")

    machines.remove("server-2")
    machines.remove("server-3")
    server.shell(RECOVER)
    server.wait_for("lictor kv put stage recovered")
    await_agents("recovered")
    assert not take_failed_calls(machines)
    server.shell("lictor intentions create -deny -replace web api")
    machines.by_name["web"].wait_for("grep -w 403 /run/calls")
