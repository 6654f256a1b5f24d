"""Reads the registrations that a Consul agent has saved in its data directory. Blocks on disk I/O.

Source: ``persistedService``, ``persistedCheck`` and ``persistedCheckState`` in Consul's ``agent`` package.
"""

import json
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from node.agent.checks.ttl_states import TtlState
from node.agent.store import SavedService
from node.config.definitions.services_and_checks import CheckDefinition, ServiceDefinition
from node.config.input.consul_json import convert
from node.host.paths import matching

DURATIONS = ("TTL", "Interval", "Timeout", "DeregisterCriticalServiceAfter")
_VERBATIM = ("Meta", "Config", "Header", "Weights", "TaggedAddresses")
_DERIVED = ("CreateIndex", "ModifyIndex", "LocallyRegisteredAsSidecar", "ProxyHTTP", "ProxyGRPC", "ParsedFromCheck")
_FROM_ENTRIES = ("AccessLogs", "EnvoyExtensions", "MutualTLSMode")
"""The fields of ``Proxy`` that Consul's agents copy from configuration entries, and that Lictor reads only there."""


@dataclass
class SavedRegistrations:
    """What was registered through an agent's API, by ID. All checks are in ``checks``."""

    services: dict[str, SavedService] = field(default_factory=dict)
    checks: dict[str, CheckDefinition] = field(default_factory=dict)
    ttl_states: dict[str, TtlState] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    """The files that Lictor cannot use, each with the reason."""


def read_consul_registrations(data_dir: Path, since: float = 0.0) -> SavedRegistrations:
    """Return the registrations in a data directory that were written after a Unix time."""
    saved = SavedRegistrations()
    readers: dict[str, Callable[[SavedRegistrations, Any], None]] = {
        "services": _add_service,
        "checks": _add_check,
        "checks/state": _add_ttl_state,
    }
    for folder, add in readers.items():
        try:
            paths = matching(data_dir / folder, "*")
        except OSError as error:
            saved.problems.append(str(error))
            continue
        for path in paths:
            if os.path.isdir(path) or path.name.endswith("tmp"):
                continue
            try:
                if path.stat().st_mtime > since:
                    add(saved, json.loads(path.read_bytes()))
            except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
                saved.problems.append(f"{path}: {error}")
    return saved


def set_fields(value: Any) -> Any:
    """Return a JSON value of Consul's without the fields that are zero, or that the agent derives."""
    if isinstance(value, list):
        return [set_fields(item) for item in value]
    if not isinstance(value, Mapping):
        return value
    fields = {key: item if key in _VERBATIM else set_fields(item) for key, item in value.items()}
    return {key: item for key, item in fields.items() if item and key not in _DERIVED}


def service_definition(service: Mapping[str, Any]) -> ServiceDefinition:
    """Convert a service of Consul's agent or catalog. Raises ValueError if Lictor cannot run it."""
    fields = set_fields(service)
    fields["Name"] = fields.pop("Service")
    definition = convert(fields, ServiceDefinition)
    if problem := definition.problem():
        raise ValueError(problem)
    return definition


def as_registered(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return a service of Consul's catalog without what its agent has added to the registration."""
    proxy = {key: value for key, value in (row.get("Proxy") or {}).items() if key not in _FROM_ENTRIES}
    proxy["Upstreams"] = [item for item in proxy.get("Upstreams") or () if not item.get("CentrallyConfigured")]
    return {**row, "Proxy": proxy, "Meta": None}  # Meta has reserved keys


def _add_service(saved: SavedRegistrations, file: Any) -> None:
    definition = service_definition(file["Service"])
    saved.services[definition.service_id()] = SavedService(definition, token=file.get("Token") or "")


def _add_check(saved: SavedRegistrations, file: Any) -> None:
    fields = set_fields(file.get("ChkType") or {})  # a maintenance check has none
    fields |= {name: f"{fields[name]}ns" for name in DURATIONS if isinstance(fields.get(name), int)}
    fields |= {name: file["Check"].get(name) or "" for name in ("CheckID", "Name", "Notes", "ServiceID")}
    if "H2PING" in fields:
        fields.setdefault("H2PingUseTLS", False)
    check = convert(fields, CheckDefinition)
    saved.checks[check.check_id] = check


def _add_ttl_state(saved: SavedRegistrations, file: Any) -> None:
    saved.ttl_states[file["CheckID"]] = TtlState(file["Status"], file["Output"], float(file["Expires"]))
