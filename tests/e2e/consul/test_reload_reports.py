"""A reload says what it has created, and what needs a restart."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from node.security.tls import certificates
from tests.support.nodes.agent_process import AgentProcess
from tests.support.nodes.reloading import ReloadingServer, reload
from tests.support.trust.shared_secret import KEYS, holds

pytestmark = pytest.mark.slow

ENTRIES = "config_entries.bootstrap"
MANAGEMENT = "5a0e7f1c-3d2b-4c8e-9f61-7b4a2d9c0e13"
ACLS = {"acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": MANAGEMENT}}}


def entries(**protocols: str) -> dict[str, Any]:
    rows = [{"kind": "service-defaults", "name": name, "protocol": value} for name, value in protocols.items()]
    return ACLS | {"config_entries": {"bootstrap": rows}}


def test_a_reload_writes_an_added_bootstrap_entry_and_nothing_comes_back_unnoticed(tmp_path: Path) -> None:
    server = ReloadingServer(tmp_path, MANAGEMENT)

    def stored() -> dict[str, str]:
        return {row["Name"]: row["Protocol"] for row in server.api.get("/v1/config/service-defaults").json()}

    with server.running(entries(web="http")):
        assert stored() == {"web": "http"}
        assert "which the cluster did not have" not in server.log.read_text(), "the cluster is new"
        assert server.reload() == ([], [], "")

        result = server.reload(entries(web="grpc", shop="http", invalid="smtp"))
        assert stored() == {"web": "http", "shop": "http"}
        assert result[:2] == ([ENTRIES], [])
        for warning in ("created service-defaults/shop", "already has service-defaults/web", "was rejected"):
            assert warning in result.warnings

        server.api.write("DELETE", "/v1/config/service-defaults/shop")
        result = server.reload(entries(web="grpc", shop="http"))
        assert stored() == {"web": "http"}
        assert result[:2] == ([], [ENTRIES])
        assert "service-defaults/shop was deleted" in result.warnings

    server.log.unlink()
    with server.running(entries(web="grpc", shop="http")):
        assert stored() == {"web": "http", "shop": "http"}
        (line,) = (line for line in server.log.read_text().splitlines() if "created service-defaults" in line)
        assert "level=warn" in line
        assert "service-defaults/shop" in line


def test_a_reload_lists_consuls_keys_that_need_a_restart_until_they_are_taken_back(tmp_path: Path) -> None:
    server = ReloadingServer(tmp_path)
    with server.running({"encrypt": KEYS[0]}):
        edited = {"encrypt": KEYS[1], "node_name": "two", "node_meta": {"rack": "7"}, "pid_file": str(tmp_path / "p")}
        assert server.reload(edited)[:2] == (["nodes.one.meta"], ["encrypt", "node_name", "pid_file"])
        assert server.api.get("/v1/agent/self").json()["Meta"]["rack"] == "7"
        assert server.reload()[:2] == ([], ["encrypt", "node_name", "pid_file"])
        assert "need a restart of this node: encrypt, node_name, pid_file" in server.log.read_text()
        assert KEYS[1] not in server.log.read_text()
        assert server.reload({"encrypt": KEYS[0]}).need_restart == []


def test_a_reload_of_a_cluster_toml_lists_the_files_and_included_keys_that_need_a_restart(tmp_path: Path) -> None:
    server = ReloadingServer(tmp_path)
    (key_file := tmp_path / "federation.key").write_text(KEYS[0])
    key_file.chmod(0o600)
    (tmp_path / "more.json").write_text('{"pid_file": "", "service": {"name": "web"}}')
    text = f"""
        [federation]
        key_file = "federation.key"
        [nodes.one]
        role = "server"
        rpc_port = {server.ports["server"]}
        http_port = {server.ports["http"]}
        dns_port = 0
    """
    (file := tmp_path / "cluster.toml").write_text(text)
    with AgentProcess(server.log, f"-config={file}", "-node=one"):
        holds(lambda: server.api.get("/v1/status/ready"))
        assert reload(server.api) == ([], [], "")
        file.write_text(f'{text}include = ["more.json"]')
        assert reload(server.api).need_restart == []

        key_file.write_text(KEYS[1])
        (tmp_path / "more.json").write_text('{"auto_reload_config": true}')
        certificates.issue_node_cert(tmp_path / "lictor-data" / "tls", "one", "server", "dc1")
        assert reload(server.api).need_restart == ["auto_reload_config", "federation.key_file", "cluster.tls_dir"]


def test_reloads_that_overlap_report_each_created_entry_once(tmp_path: Path) -> None:
    server = ReloadingServer(tmp_path, MANAGEMENT)
    names = [f"web{number}" for number in range(20)]
    with server.running(entries()), ThreadPoolExecutor() as pool:
        server.configure(entries(**dict.fromkeys(names, "http")))
        results = list(pool.map(lambda _: server.reload(), range(4)))
        assert [result.applied for result in results].count([ENTRIES]) == 1
        assert not any("leader" in result.warnings or "already has" in result.warnings for result in results)
        assert server.log.read_text().count(f'msg="{ENTRIES}: created') == len(names)


def test_a_reload_lists_the_tls_directory_if_its_ca_or_a_key_was_replaced(tmp_path: Path) -> None:
    server = ReloadingServer(tmp_path)
    other = certificates.create_node_ca(tmp_path / "other")
    with server.running({}):
        replacements = {"ca.pem": other.ca.read_bytes(), "one-key.pem": other.ca_key.read_bytes()}
        for name, content in (replacements | {"cluster.key": os.urandom(32)}).items():
            file = tmp_path / "data" / "tls" / name
            original = file.read_bytes()
            file.write_bytes(content)
            assert server.reload().need_restart == ["cluster.tls_dir"], name
            file.write_bytes(original)
            assert server.reload().need_restart == []
