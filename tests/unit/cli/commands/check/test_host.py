"""What ``lictor check`` finds on a host without an agent."""

import datetime
import resource
import shutil
import socket
from pathlib import Path
from typing import NamedTuple

import pytest

from cli.commands.check import host
from cli.commands.check.cluster import warnings
from cli.commands.check.finding import FAILED, OK, SKIPPED, WARNING, Finding
from node.agent import host_warnings
from node.config.file import parse_config
from node.config.settings import ClusterConfig
from node.host.x509 import LONG_SKEW
from node.security.tls import certificates as pki
from node.security.tls.node_warnings import HostClock
from raftstate.model.rows.catalog import NODE_WARNING
from tests.support.ports import free_ports

NOW = datetime.datetime.now(datetime.UTC)


def _config(directory: Path) -> ClusterConfig:
    rpc, http, dns = free_ports(3)
    text = f'[nodes.server-1]\nrole = "server"\nrpc_port = {rpc}\nhttp_port = {http}\ndns_port = {dns}\n'
    return parse_config(text, directory / "cluster.toml")


@pytest.mark.parametrize(("limit", "status"), [(1024, WARNING), (65536, OK), (resource.RLIM_INFINITY, OK)])
def test_the_limit_of_open_files(limit: int, status: str) -> None:
    assert host.open_files(limit).status == status


def test_the_clock() -> None:
    assert [host.clock_finding(state).status for state in (-1, 0, 5)] == [SKIPPED, OK, WARNING]
    assert host.clock() in [host.clock_finding(state) for state in (-1, 0, 5)]


def test_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Usage(NamedTuple):
        free: int

    monkeypatch.setattr(host, "FSYNC_WARNING_MS", float("inf"))
    found = []
    for free in (100 << 20, 1 << 30, 9 << 30):
        monkeypatch.setattr(shutil, "disk_usage", lambda _, free=free: Usage(free))
        found.append(host.disk(tmp_path / "not" / "there", is_server=True))
    assert [one.status for one in found] == [FAILED, WARNING, OK]
    assert "fsync takes" in found[-1].text
    monkeypatch.setattr(host, "FSYNC_WARNING_MS", 0.0)
    assert "every Raft write waits" in host.disk(tmp_path, is_server=True).text


def test_ports_that_a_node_needs(tmp_path: Path) -> None:
    node = _config(tmp_path).node("server-1")
    (free,) = host.ports(node)
    assert (free.status, str(node.rpc_port) in free.text) == (OK, True)
    with socket.create_server(("127.0.0.1", node.http_port)):
        (taken,) = host.ports(node)
    assert taken.status == FAILED
    assert f"127.0.0.1:{node.http_port} of server-1 is in use" in taken.text


def test_server_reachability() -> None:
    (closed,) = free_ports(1)
    with socket.create_server(("127.0.0.1", 0)) as listening:
        servers = [("a", "127.0.0.1", listening.getsockname()[1]), ("b", "127.0.0.1", closed)]
        before = list(host.servers(servers, may_be_down=True))
        after = list(host.servers(servers, may_be_down=False))
    assert before == [Finding("servers", OK, "this host can reach a, b (not running yet)")]
    assert [one.status for one in after] == [FAILED, OK]
    assert f"cannot reach b at 127.0.0.1:{closed}: Connection refused" in after[0].text


def test_a_nodes_certificate(tmp_path: Path) -> None:
    config = _config(tmp_path)
    node = config.node("server-1")
    assert "has no certificate yet" in host.certificates(config, node, NOW).text
    files = pki.ensure_local_pki(config)
    now = datetime.datetime.now(datetime.UTC)
    ages = [datetime.timedelta(days=days) for days in (0, pki.NODE_DAYS - 10, pki.NODE_DAYS + 1)]
    assert [host.certificates(config, node, now + age).status for age in ages] == [OK, WARNING, FAILED]
    early = host.certificates(config, node, now - LONG_SKEW - datetime.timedelta(minutes=1))
    assert (early.status, early.text) == (FAILED, "the certificate of server-1 is not valid yet")

    files.key(node.name).chmod(0o644)
    assert host.certificates(config, node, now).status == FAILED
    files.key(node.name).chmod(0o600)
    files.ca.unlink()
    files.ca_key.unlink()
    pki.create_node_ca(config.tls_dir)
    assert "cannot be verified with" in host.certificates(config, node, now).text
    files.cert(node.name).write_text("nothing")
    assert host.certificates(config, node, now).status == FAILED


def test_a_clock_that_is_hours_behind_fails_the_check_although_the_certificate_is_valid(tmp_path: Path) -> None:
    config = _config(tmp_path)
    pki.ensure_local_pki(config)
    now = datetime.datetime.now(datetime.UTC)
    behind = now - datetime.timedelta(hours=3)
    assert host.certificates(config, config.node("server-1"), behind).status == OK
    clock = HostClock("server-1")
    clock.compare(now.timestamp(), behind.timestamp(), behind.timestamp())
    (finding,) = warnings([{"Node": "server-1", "CheckID": f"{NODE_WARNING}clock", "Output": clock.warning}])
    assert finding.status == FAILED
    assert "is 10800 s behind" in finding.text


def test_a_node_warns_of_a_disk_that_is_nearly_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert host_warnings.disk_warning("a", tmp_path / "gone") == ""
    monkeypatch.setattr(host_warnings, "FREE_BYTES_MIN", 0)
    assert host_warnings.disk_warning("a", tmp_path) == ""
    monkeypatch.setattr(host_warnings, "FREE_BYTES_MIN", 1 << 62)
    assert "the disk of a has " in host_warnings.disk_warning("a", tmp_path)


def test_the_https_certificate(tmp_path: Path) -> None:
    files = pki.create_node_ca(tmp_path / "tls")
    cert, key = pki.issue_https_cert(files.directory, "server-1")
    text = (
        f'[nodes.server-1]\nrole = "server"\nhttps_port = 1\nhttps_cert_file = "{cert}"\nhttps_key_file = "{key}"\n'
    )
    node = parse_config(text, tmp_path / "cluster.toml").node("server-1")
    now = datetime.datetime.now(datetime.UTC)  # `NOW` is from before the certificate was made
    assert host.https_certificate(node, now).status == OK
    assert "has expired" in host.https_certificate(node, now + datetime.timedelta(days=9999)).text
    key.write_text("")
    assert host.https_certificate(node, now) == Finding("HTTPS", FAILED, f"HTTPS of server-1: {key} is empty")
