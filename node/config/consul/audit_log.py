"""Reads the ``audit`` block of a Consul configuration. Pure. A sink that cannot be used is never an error."""

from collections.abc import Mapping
from typing import Any

from node.config.consul.host import Host
from node.config.consul.parsed_config import ParsedConfig
from node.config.settings import YEAR_S
from raftstate.model.values.durations import parse_duration_s

_FIXED = {"type": ("file",), "format": ("json",), "delivery_guarantee": ("best-effort",), "mode": ("0600", "600")}
"""The keys of a sink for which Lictor has one value."""


def read_audit_log(parsed: ParsedConfig, host: Host) -> dict[str, Any]:
    """Return the keys of ``[audit_log]`` in ``cluster.toml``."""
    keys = [key for key in ("audit.enabled", "audit.sink") if key in parsed.values]
    if keys and not parsed.boolean("server"):
        reason = "the servers write the audit log, including the requests that this agent receives"
        parsed.notes.setdefault(reason, []).extend(keys)
        return {}
    if not parsed.boolean("audit.enabled"):
        if "audit.sink" in keys:
            parsed.notes.setdefault("audit.enabled is not true", []).append("audit.sink")
        return {"enabled": False} if "audit.enabled" in keys else {}
    sinks = [
        (name, sink)
        for name, value in parsed.values.get("audit.sink", {}).items()
        for sink in (value if isinstance(value, list) else [value])
    ]
    if len(sinks) > 1:
        parsed.warnings.append(f"audit.sink: only one sink is written, {sinks[0][0]!r}")
    if sinks and not isinstance(sinks[0][1], Mapping):
        parsed.warnings.append('audit.sink is ignored, because it has no name: write sink "NAME" { … }')
        sinks = []
    return {"enabled": True, **(_sink(sinks[0][1], parsed, host) if sinks else {})}


def _sink(sink: Mapping[str, Any], parsed: ParsedConfig, host: Host) -> dict[str, Any]:
    table: dict[str, Any] = {"rotate_after": "24h"}
    for key, value in sink.items():
        is_count = type(value) is int and -1 <= value < 2**31
        if key == "path" and isinstance(value, str) and value and not value.startswith(("/dev/", "/proc/")):
            table["path"] = host.path(value)
        elif key == "rotate_duration" and _is_duration(value):
            table["rotate_after"] = value
        elif key == "rotate_bytes" and type(value) is int and 0 <= value < 2**62:
            table["rotate_bytes"] = value
        elif key == "rotate_max_files" and is_count:
            table["files_max"] = value
        elif value not in _FIXED.get(key, ()):
            parsed.warnings.append(
                f"audit.sink: {key} = {value!r} is ignored: the audit log is a regular file of JSON lines with mode "
                "0600, by default in the data directory"
            )
    return ({"rotate_bytes": 0, "files_max": 0} if "path" in table else {}) | table  # as in Consul, nothing expires


def _is_duration(value: Any) -> bool:
    try:
        return isinstance(value, str) and 0 <= parse_duration_s(value) <= 100 * YEAR_S
    except ValueError:
        return False
