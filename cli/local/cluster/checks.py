"""The health check that a service of a local cluster declares with ``check``."""

from collections.abc import Callable
from typing import Any
lazy import asyncio

from cli.errors import UsageError
from raftstate.model.values.address import LOOPBACK, host_port
lazy from node.agent.checks.probes import probe_for
lazy from node.agent.checks.runner import FIRST_RUN_MAX_S, run_probe
lazy from node.config.definitions.services_and_checks import CheckDefinition
lazy from node.config.input.consul_json import convert
lazy from node.config.workloads import ServiceConfig

NAME = "App healthy"
INTERVAL = "1s"
TIMEOUT = "2s"
_REPEATABLE = ("http", "tcp", "grpc", "h2ping")
"""The types that the supervisor can run too. A script may depend on the agent's environment."""


def check_of(service: ServiceConfig, port: int, expand: Callable[[str], str]) -> dict[str, Any]:
    """Return an instance's definition for its agent; empty if it has none. Pure. Raises :class:`UsageError`.

    ``expand`` replaces the placeholders in a text, such as ``{port}``.
    """
    if not service.check:
        return {}
    try:
        return _complete(_expanded(service.check, expand), port, service.replicas)
    except ValueError as error:
        raise UsageError(f"services.{service.name}.check: {error}") from None


def _expanded(value: Any, expand: Callable[[str], str]) -> Any:
    if isinstance(value, dict):
        return {key: _expanded(item, expand) for key, item in value.items()}
    if isinstance(value, list):
        return [_expanded(item, expand) for item in value]
    return expand(value) if isinstance(value, str) else value


def _complete(check: dict[str, Any], port: int, replicas: int) -> dict[str, Any]:
    key = next((key for key in check if key.lower() == "http"), "")
    if isinstance(target := check.get(key), str) and "://" not in target:
        if not port:
            raise ValueError("a path needs the service's port. Set that, or give a whole URL")
        check[key] = f"http://{host_port(LOOPBACK, port)}/{target.removeprefix('/')}"
    given = _parsed(check)
    if given.service_id or (given.check_id and replicas > 1):
        raise ValueError("omit its id and service_id, because each instance gets a check of its own")
    defaults = {} if given.name else {"Name": NAME}
    if given.type() not in ("ttl", "alias") and not given.interval:
        defaults["Interval"] = INTERVAL
    if given.type() in _REPEATABLE and not given.timeout:
        defaults["Timeout"] = TIMEOUT
    if problem := _parsed(check | defaults).problem(scripts_enabled=True):
        raise ValueError(problem)
    return check | defaults


def _parsed(check: dict[str, Any]) -> CheckDefinition:
    return convert(check, CheckDefinition)


def name_of(check: dict[str, Any]) -> str:
    """Return the name of a check from `check_of`."""
    return _parsed(check).name


def retry_period_s(check: dict[str, Any]) -> float:
    """Return how often to have a check run while its instance starts; 0 to leave it to its own interval.

    The period lets each run finish. A script is left to its agent, because running it may have effects.
    """
    definition = _parsed(check)
    period_s = FIRST_RUN_MAX_S + definition.timeout
    return period_s if definition.type() in _REPEATABLE and period_s < definition.interval else 0.0


def registration_of(check: dict[str, Any], check_id: str, instance: str) -> dict[str, Any]:
    """Return the request that registers an instance's check again, which makes its agent run it at once."""
    return check | {"ServiceID": instance} | ({} if _parsed(check).check_id else {"CheckID": check_id})


def current_status(check: dict[str, Any]) -> str:
    """Run a check once, and return its status; empty for a type that only its agent can run."""
    definition = _parsed(check)
    probe = probe_for(definition) if definition.type() in _REPEATABLE else None
    return asyncio.run(run_probe(probe, definition)).status if probe else ""
