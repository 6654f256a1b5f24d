"""The procedures of ``wrong-servers.md`` under systemd."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.packages.guide_cluster import HOSTS, check_calls
from tests.packages.guides import INSTALLATION, steps
from tests.support.system.machines import Machine, Machines
from tests.support.trust.shared_secret import KEYS

LOSE_DATA = "systemctl stop lictor-agent; rm -r /var/lib/lictor/data"


@pytest.fixture
def machines(installed: Path) -> Iterator[Machines]:
    with Machines(installed) as made:
        for name in HOSTS:
            made.add(name)
        for step in steps(INSTALLATION)[1:]:
            made.type(step.where, step.script)
        yield made


def test_a_cluster_continues_without_a_backup(machines: Machines) -> None:
    first = machines.by_name["server-1"]
    first.shell("lictor services add db")
    machines.type("every server", LOSE_DATA)
    machines.type("every server", "systemctl start lictor-agent")
    first.wait_for("{ lictor setup server 2>&1 || true; } | grep 'neither has any other server'")

    has_taken_hosts = False
    for step in steps("tasks/wrong-servers.md"):
        if "take-hosts" in step.script:
            check_calls(machines)
        if "status -check" in step.script:
            first.shell("lictor services add db")
        machines.type(step.where, f"timeout 300 bash -euo pipefail <<'STEP'\n{step.script}STEP")
        if "take-hosts" in step.script:
            has_taken_hosts = True
            for proxy in ("api on api", "web on web", "db on server-1"):
                first.wait_for(f"{{ lictor status || true; }} | grep 'proxy of {proxy} gets no configuration'")
            status = first.shell("lictor status -check", check=False)
            assert status.returncode
            assert "lictor setup join -rejoin -token-file FILE" in status.stdout
    assert has_taken_hosts

    check_calls(machines)
    address = machines.by_name["api"].host.address
    for name in HOSTS:
        machines.by_name[name].wait_for(f"dig +short -p 8600 @127.0.0.1 api.service.consul | grep -Fx {address}")
    machines.type("every server", "lictor kv put written yes; systemctl is-active lictor-backup")
    assert "Warning" not in first.shell("lictor status").stdout


def test_a_host_moves_once_its_new_servers_are_up(installed: Path) -> None:
    """The agent starts again within its process, while systemd keeps its sockets."""
    with Machines(installed) as machines:
        staging, production, host = map(machines.add, ("staging", "production", "host"))

        def start(machine: Machine, server: Machine) -> None:
            config = {"data_dir": "/var/lib/lictor", "bind_addr": machine.host.address, "client_addr": "0.0.0.0"}
            joining = {"encrypt": KEYS[server is production], "retry_join": [server.host.address]}
            role = {"server": True, "bootstrap_expect": 1, "services": [{"name": "db"}]} if machine is server else {}
            machine.write("/etc/agent.json", json.dumps(config | joining | role).encode())
            machine.write("/etc/default/lictor", b'AGENT_OPTIONS="-config-file /etc/agent.json"\n')
            machine.shell("systemctl restart lictor-agent")

        def await_address(server: Machine) -> None:
            host.wait_for(f"dig +short -p 8600 @127.0.0.1 db.service.consul | grep -Fx {server.host.address}")

        start(staging, staging)
        start(host, staging)
        await_address(staging)
        host.wait_for("grep retry_join /var/lib/lictor/tls/host-lineage.json")
        start(host, production)
        await_address(staging)
        start(production, production)
        await_address(production)
        assert host.shell("systemctl show --value -p NRestarts lictor-agent").stdout == "0\n"
        host.shell("systemctl restart lictor-agent")
        await_address(production)
