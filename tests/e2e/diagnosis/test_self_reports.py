"""`status`, `check` and `setup` report what an agent says about itself. Real processes, without systemd."""

import json
import os
import resource
import shlex
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.host.installation import LICTOR
from node.host.units import AGENT_UNIT, Background, Unit
from node.waiting import polls
from tests.support.nodes.cluster_steps import damage
from tests.support.nodes.set_up_hosts import SetUpHost, set_up_hosts
from tests.support.promises import PATIENCE_S
from tests.support.system.firewall import private_network

pytestmark = pytest.mark.slow

IN_THE_PAST = """
import sys, time
now = time.time
time.time = lambda: now() - 800 * 86400
from node.host import installation
installation.LICTOR = (sys.executable, __file__)
from cli.main import main
sys.exit(main())
"""
"""Runs ``lictor``, and the processes that it starts, with a clock that is behind by more than a certificate lasts."""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[SetUpHost]:
    with set_up_hosts(tmp_path, "server") as (host,):
        yield host


def says(host: SetUpHost, command: str, *phrases: str) -> str:
    """Repeat a command until its output has all phrases, and return that."""
    outputs = []

    def has_all() -> bool:
        outputs.append(host.shell(f"lictor {command} || true"))
        return all(phrase in outputs[-1] for phrase in phrases)

    assert any(has_all() for _ in polls(PATIENCE_S, 2.0)), outputs[-1]
    return outputs[-1]


def agent_pid(host: SetUpHost) -> int:
    return int((host.directory / "run/lictor-agent.pid").read_text())


def start_agent(host: SetUpHost, name: str = "") -> None:
    """Start an agent by hand, without waiting for it. The locked PID file lets the host stop it."""
    agent = f"{shlex.join(LICTOR)} agent -config lictor/cluster.toml -node {name or host.name}"
    run = "lictor/run/lictor-agent"
    host.shell(f"exec 9>{run}.pid; flock 9; {agent} >>{run}.log 2>&1 & echo $! >&9")


def raft_of(host: SetUpHost) -> Path:
    return host.directory / "data" / host.name / "raft"


def test_an_unfinished_setup_and_a_typo_are_named(server: SetUpHost) -> None:
    flags = f"{server.flags} -bind 127.0.0.1 -rpc-port {server.rpc_port}"
    server.shell(f"lictor setup server {flags} -recovery-file /dev/null/recovery.key", status=1)
    says(server, "status", "`setup server` has failed or was interrupted", "lictor setup server")
    server.stop()
    says(server, "check", "`setup server` has failed or was interrupted on this host")
    server.set_up_server()
    assert not json.loads(server.shell("lictor status -json -strict"))["Troubles"]

    server.stop()
    says(server, "check", "is not running", "repeating lictor setup server")
    file = server.directory / "cluster.toml"
    file.write_text(file.read_text().replace("acl_enabled", "acl_enabeld"))
    says(server, "check", "its configuration is invalid", "acl_enabeld")
    server.shell(f"lictor agent -config {file} -node server", status=1)
    says(server, "status", "fails to start", "acl_enabeld")


def test_deleted_raft_data_is_named_and_the_advice_saves_the_state(server: SetUpHost) -> None:
    server.set_up_server()
    shutil.rmtree(raft_of(server))
    server.shell("lictor kv put kept yes")
    says(server, "status", "Raft data in", "has been deleted", "do not stop this server", "lictor snapshot save FILE")
    server.shell(f"lictor snapshot save {server.home}/state.snap")
    server.stop()
    server.shell("mv lictor lictor.old")
    server.set_up_server("-restore state.snap")
    assert server.shell("lictor kv get kept") == "yes\n"


def test_what_a_client_knows_is_reported_on_other_hosts(tmp_path: Path) -> None:
    with set_up_hosts(tmp_path, "server", "web", "other") as (server, web, other):
        server.set_up_server()
        server.shell("lictor join-token create -services web -max-uses 2 >join.token")
        for host in (web, other):
            host.join(server.home / "join.token")
        check = f"-check-tcp 127.0.0.1:{server.http_port} -check-interval 1s"
        web.shell(f"lictor services add web -port {server.http_port} {check}")

        pid = agent_pid(web)
        limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        assert "fix the application" not in says(server, "status", "the agent on web is out of file descriptors")
        says(web, "status -wait 1s", "the agent on this host is out of file descriptors")
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)

        os.kill(pid, signal.SIGSTOP)
        try:
            says(web, "status -wait 1s", f"kill -CONT {pid}")
        finally:
            os.kill(pid, signal.SIGCONT)

        Background(web.directory).stop(Unit(AGENT_UNIT))
        start_agent(web, "other")
        says(server, "status", "keeps its old name web, and cannot use the name other")
        assert "open TCP port" not in says(web, "check")


def test_two_damaged_servers_and_a_failed_start_are_named_on_the_third(tmp_path: Path) -> None:
    with set_up_hosts(tmp_path, "first", "second", "third") as (first, second, third):
        first.set_up_server()
        first.shell("lictor join-token create -role server -max-uses 2 >join.token")
        for host in (second, third):
            host.join(first.home / "join.token", server=True)

        third.stop()
        (key := third.directory / "tls/cluster.key").rename(key.with_suffix(".moved"))
        start_agent(third)
        says(first, "status", "The agent on third exited", "cluster.key")
        key.with_suffix(".moved").rename(key)

        second.stop()
        for host in (second, third):
            damage(raft_of(host))
            start_agent(host)
        waiting = [f"{host.name} reported" for host in (second, third)]
        assert "raft recover" not in says(first, "status", *waiting, "keep every server's data directory")
        says(second, "status", "its Raft data is damaged", "waits until the other servers have a leader")


@pytest.mark.root
def test_a_blocked_dns_port_is_named(tmp_path: Path) -> None:
    with private_network() as firewall, set_up_hosts(tmp_path, "server") as (server,):
        server.set_up_server()
        with firewall.blocking(server.dns_port, "udp"):
            says(server, "check", f"allow UDP port {server.dns_port} in this host's firewall")
            says(server, "status", f"its own queries do not get through to 127.0.0.1:{server.dns_port}")
        with firewall.blocking(server.dns_port):
            says(server, "check", f"allow TCP port {server.dns_port}")
        says(server, "status", "All is well")


def test_setup_join_starts_a_host_whose_certificate_has_expired(tmp_path: Path) -> None:
    (past := tmp_path / "past.py").write_text(IN_THE_PAST)
    with set_up_hosts(tmp_path, "server", "web") as (server, web):
        server.program = web.program = (sys.executable, str(past))
        server.set_up_server()
        server.shell("lictor join-token create >join.token")
        web.join(server.home / "join.token")
        for host in (web, server):
            host.stop()
            host.program = LICTOR
        web.shell("cp -a lictor/tls expired")
        server.set_up_server()
        assert "web is running as a client agent" in web.shell(f"lictor setup join {web.flags}")
        assert "renewed the node's certificate" in (web.directory / "run/lictor-agent.log").read_text()

        web.stop()
        web.shell("cp -a expired/. lictor/tls")
        assert "a later certificate has replaced it" in web.shell("lictor setup join", status=1)
        assert "its agent cannot renew it" in web.transcript
        says(web, "check", "Its renewal fails", "a later certificate has replaced it")
