"""Service and check definitions in configuration files. Pure."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from node.config.definitions.services_and_checks import (
    CheckDefinition,
    ServiceDefinition,
    registration_problems,
    sidecar_of,
)
from node.config.input.consul_json import without_blocks
from raftstate.model.rows.catalog import STATUSES, Check, ServiceInstance
from raftstate.model.values.input_warnings import WarningsTo, warn, warn_if_lenient
from raftstate.state.catalog_rules import catalog_problem

ADAPTED_FIELDS = {
    "token": "a sidecar and the checks within a service are registered with that service's token",
    "status": "a value other than passing, warning or critical counts as critical, until the check has run",
    "docker_container_id": "the check runs `docker exec`, so the agent needs that program",
    "shell": "it has no effect, because args is run without a shell",
    "http, tcp, udp, grpc, args, h2ping": "of several in one check, only the first in this order is used",
    "socket_path": "the service is registered without it. It is an error for a service in the mesh",
    "proxy.expose.port": "it has no effect: set listener_port on each path",
}
"""Fields that Consul accepts in files, and the warning with which each is adapted."""
_PRECEDENCE = ("http", "tcp", "udp", "grpc", "args", "h2ping")
"""Source: ``addCheck`` in Consul's ``agent/agent.go``."""


def from_file(row: Mapping[str, Any], kind: type[ServiceDefinition | CheckDefinition]) -> tuple[dict[str, Any], str]:
    """Convert a definition from a file to a request body, and return it with the ACL token to register it with.

    Multiple ``check`` blocks become the list ``Checks``.
    """
    fields = {}
    token = ""
    for key, value in row.items():
        if key.lower() == "token":
            token = str(value or "")
        elif key.lower() == "check" and kind is ServiceDefinition and isinstance(value, list) and len(value) > 1:
            fields["Checks"] = value
        elif value != []:  # a template may render an empty table as a list
            fields[key] = value
    body = without_blocks(fields, kind)
    return (_service if kind is ServiceDefinition else _check)(body, token), token


def _service(body: dict[str, Any], token: str, *, is_sidecar: bool = False) -> dict[str, Any]:
    """Adapt a service, its checks and its sidecar."""
    body = _without_token(body, token)
    if _get(body, "kind") == "typical":
        _pop(body, "kind")
    if not (is_sidecar or any(_get(body, name) for name in ("kind", "connect"))) and _pop(body, "socket_path"):
        _warn("socket_path")
    for key, value in body.items():
        if _is(key, "check") and isinstance(value, dict):
            body[key] = _check(value, token)
        elif _is(key, "checks") and isinstance(value, list):
            body[key] = [_check(item, token) if isinstance(item, dict) else item for item in value]
        elif _is(key, "connect") and isinstance(sidecar := _get(value, "sidecar_service"), dict):
            others = {name: item for name, item in value.items() if not _is(name, "sidecar_service")}
            body[key] = others | {"sidecar_service": _service(sidecar, token, is_sidecar=True)}
    if _pop(_get(_get(body, "proxy"), "expose"), "port"):
        _warn("proxy.expose.port")
    return body


def _check(body: dict[str, Any], token: str) -> dict[str, Any]:
    """Adapt a check."""
    body = _without_token(body, token)
    if (status := _get(body, "status")) and isinstance(status, str) and status not in STATUSES:
        _pop(body, "status")
        _warn("status")
    if container := _pop(body, "docker_container_id"):
        if isinstance(args := _pop(body, "args") or _pop(body, "script_args"), list):
            body["args"] = ["docker", "exec", container, *args]
        _warn("docker_container_id")
    if _pop(body, "shell") and not container:
        _warn("shell")
    for unused in [name for name in _PRECEDENCE if _get(body, name)][1:]:
        _pop(body, unused)
        _warn("http, tcp, udp, grpc, args, h2ping")
    return body


def _without_token(body: dict[str, Any], token: str) -> dict[str, Any]:
    body = dict(body)
    if _pop(body, "token") not in (None, "", token):
        _warn("token")
    return body


def _warn(field: str) -> None:
    warn(f"{field}: {ADAPTED_FIELDS[field]}")


def _is(key: str, field: str) -> bool:
    return key.replace("_", "").lower() == field.replace("_", "")


def _get(table: Any, field: str) -> Any:
    return next((table[key] for key in table if _is(key, field)), None) if isinstance(table, dict) else None


def _pop(table: Any, field: str) -> Any:
    return next((table.pop(key) for key in table if _is(key, field)), None) if isinstance(table, dict) else None


def validation_errors(service: ServiceDefinition) -> Iterator[str]:
    """Yield the validation errors of a service and its checks."""
    errors = _registration_errors(service)
    if not errors and (sidecar := sidecar_of(service, port=1, node_address="localhost")) is not None:
        with WarningsTo(lambda _: None):  # they would repeat the service's
            sidecar_errors = _registration_errors(sidecar)
        for error in sidecar_errors:
            warn(f"it will not be registered: its sidecar is invalid: {error}")
    yield from errors or catalog_errors(service)


def _registration_errors(service: ServiceDefinition) -> list[str]:
    problems = registration_problems(service)
    return [problem if check is None else f"check {check.name!r}: {problem}" for check, problem in problems]


def catalog_errors(definition: ServiceDefinition | CheckDefinition) -> Iterator[str]:
    """Yield why the catalog would reject a valid definition. An agent only warns, and starts without it."""
    problem = catalog_problem(_catalog_rows(definition))
    if problem and not warn_if_lenient(f"it will not be registered: {problem}"):
        yield problem


def _catalog_rows(definition: ServiceDefinition | CheckDefinition) -> Iterator[ServiceInstance | Check]:
    """The node and the sidecar's port are not known yet, and do not matter to the catalog's rules."""
    node = "localhost"
    if isinstance(definition, CheckDefinition):
        yield replace(definition, check_id=definition.check_id or definition.name).to_row(node, None)
        return
    for service in filter(None, (definition, sidecar_of(definition, port=1, node_address=node))):
        yield service.to_row(node)
        yield from (check.to_row(node, None) for check in service.all_checks())


def duplicate_warnings(definitions: Iterable[tuple[str, Any]]) -> Iterator[str]:
    """Yield a warning for each name that has conflicting definitions among the (name, definition) pairs."""
    rows = list(definitions)
    last = dict(rows)
    for name in dict.fromkeys(name for name, item in rows if item != last[name]):
        yield f"{name} is defined more than once, so only the last definition is used; give each a unique ID"
