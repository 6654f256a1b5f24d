"""How the audit log is turned on."""

import tomllib
from pathlib import Path
from typing import Any

from node.config.consul.host import Host
from node.config.consul.translate import translate
from node.config.file import parse_config, read_tables
from node.config.settings import AuditLogSettings
from node.server.hosts.node_certificates import join_settings

SINK = {
    "type": "file", "format": "json", "path": "data/audit/audit.json", "delivery_guarantee": "best-effort",
    "rotate_duration": "12h", "rotate_max_files": 15, "rotate_bytes": 25165824,
}  # fmt: skip


def translated(config: Any, *, server: bool = True) -> tuple[AuditLogSettings, Any]:
    host = Host(name="s1", interfaces=(), directory="/srv")
    agent = translate({"server": server, "data_dir": "d", "bind_addr": "127.0.0.1", **config}, host, complete=False)
    tables = {"audit_log": agent.tables.get("audit_log", {}), "nodes": {"s1": {"role": "server"}}}
    return read_tables(tables, Path("/srv/cluster.toml")).audit_log, agent


def test_consuls_block() -> None:
    settings, agent = translated({"audit": {"enabled": True, "sink": {"My sink": SINK}}})
    assert settings == AuditLogSettings(True, "/srv/data/audit/audit.json", 25165824, 12 * 3600.0, 15)
    assert not [warning for warning in agent.warnings if "audit" in warning]
    assert translated({"audit": {"enabled": True}})[0] == AuditLogSettings(True)
    assert translated({})[0] == AuditLogSettings()


def test_what_cannot_be_honored_is_reported_and_is_no_error() -> None:
    sinks = {"a": {"path": "/dev/stdout", "rotate_duration": "daily", "format": ["x"]}, "b": {}}
    settings, agent = translated({"audit": {"enabled": True, "sink": sinks}})
    assert settings == AuditLogSettings(True, rotate_after_s=86400.0)
    assert len([warning for warning in agent.warnings if warning.startswith("audit.sink")]) == 4
    settings, agent = translated({"audit": {"enabled": True}}, server=False)
    assert (settings.enabled, ["audit.enabled"] in agent.notes.values()) == (False, True)


def test_a_joining_server_inherits_it() -> None:
    config = parse_config('[audit_log]\nenabled = true\n[nodes.s1]\nrole = "server"', Path("/srv/cluster.toml"))
    inherited = [
        tomllib.loads(join_settings(config, (), is_server=is_server)).get("audit_log") for is_server in (True, False)
    ]
    assert inherited == [{"enabled": True}, None]
