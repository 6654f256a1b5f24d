"""Unmodified Patroni elects a PostgreSQL leader with Lictor's sessions and keys during a Lictor leader failover."""

import importlib.util
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from cli.local.cluster.ports import free_ports
from tests.support.consul.foreign_clients import leader_killed
from tests.support.consul.patroni import SCOPE, Member, postgres_home, unprivileged
from tests.support.nodes.processes import Mesh, need, running
from tests.support.promises import wait_until

pytestmark = pytest.mark.external

SERVERS = 3
FAILOVER_S_MAX = 45.0
"""Patroni's shortest session lives 10 s and may be found dead after twice that, as in Consul; the rest is a busy
machine."""


def test_patroni_fails_over_while_servers_are_killed(cluster: Mesh) -> None:
    need("psql")
    assert importlib.util.find_spec("patroni"), "install the test extra"
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not found:
        need("initdb")
        return
    ports = free_ports(25000, 4)
    with postgres_home() as home, ExitStack() as stack:
        members = [Member(name, home, *ports[at : at + 2]) for name, at in (("one", 0), ("two", 2))]
        processes: dict[str, subprocess.Popen[bytes]] = {}

        def start(member: Member, host: int) -> None:
            stack.callback(member.kill_postgres)
            config = member.write_config(cluster.hosts[host], found[-1].parent)
            log = stack.enter_context((cluster.directory / f"patroni-{member.name}.log").open("wb"))
            command = [*unprivileged(), sys.executable, "-m", "patroni", str(config)]
            environment = {**os.environ, "HOME": str(home)}
            processes[member.name] = stack.enter_context(
                running(command, cwd=home, env=environment, stdout=log, stderr=log)
            )

        for host, member in enumerate(members):
            start(member, host)
        api = cluster.api(1)

        def leader() -> str:
            return api.get(f"/v1/kv/service/{SCOPE}/leader", {"raw": ""}, allow_404=True).body.decode()

        def found_by(role: str) -> list[str]:
            return sorted(row["ServiceID"] for row in api.get(f"/v1/catalog/service/{SCOPE}", {"tag": role}).json())

        def shows_roles() -> bool:
            return sorted(one.role() for one in members) == ["primary", "replica"]

        wait_until(shows_roles, 60.0, explain=lambda: ([one.role() for one in members]))
        first, second = sorted(members, key=Member.role)
        assert leader() == first.name
        wait_until(lambda: found_by("primary") == [f"{SCOPE}/{first.name}"], explain=lambda: found_by("primary"))
        assert first.sql("create table kept (n int); insert into kept values (1)").startswith("CREATE TABLE")
        with leader_killed(cluster):
            # The lock outlives the election: who led leads, and writes.
            assert leader() == first.name
            assert first.sql("insert into kept values (2) returning n").startswith("2\n")
            wait_until(lambda: second.sql("select n from kept order by n") == "1\n2\n")
            os.killpg(processes[first.name].pid, signal.SIGKILL)
            first.kill_postgres()
            wait_until(lambda: leader() == second.name and second.role() == "primary", FAILOVER_S_MAX)
        assert second.sql("insert into kept values (3) returning n").startswith("3\n")
        assert second.sql("select n from kept order by n") == "1\n2\n3\n"
        wait_until(lambda: f"{SCOPE}/{second.name}" in found_by("primary"), explain=lambda: found_by("primary"))
