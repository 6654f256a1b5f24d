"""Service and check definitions in configuration files, in the form that the agent registers. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, TypeVar

from node.agent.definition_files import duplicate_warnings, from_file, validation_errors
from node.agent.definitions import CheckDefinition, ServiceDefinition
from node.consul_config.reading import Reading
from node.input.consul_json import BadJson, convert
from raftstate.model.input_warnings import WarningsTo, warn

T = TypeVar("T", ServiceDefinition, CheckDefinition)


@dataclass(frozen=True)
class ConfiguredService:
    """A service of the configuration, and the token with which it is registered."""

    definition: ServiceDefinition
    token: str = ""


@dataclass(frozen=True)
class ConfiguredCheck:
    """A check of the configuration, and the token with which it is registered."""

    definition: CheckDefinition
    token: str = ""

    def check_id(self) -> str:
        """Return the check's id on its agent."""
        return self.definition.check_id or self.definition.name


def services_of(reading: Reading) -> Iterator[ConfiguredService]:
    """Yield the services, recording any errors in the `Reading`."""
    for named, definition, token in _definitions(reading, ServiceDefinition, "service", "services"):
        with _prefix_warnings(named):
            for problem in validation_errors(definition):
                reading.fault(named, problem)
        yield ConfiguredService(definition, token)


def checks_of(reading: Reading) -> Iterator[ConfiguredCheck]:
    """Yield the standalone checks."""
    for named, definition, token in _definitions(reading, CheckDefinition, "check", "checks"):
        with _prefix_warnings(named):
            problem = definition.problem(scripts_enabled=True)
        if problem or not (definition.name or definition.check_id):
            reading.fault(named, problem or "has neither a name nor an id")
        yield ConfiguredCheck(definition, token)


def replaced(services: Iterable[ConfiguredService], checks: Iterable[ConfiguredCheck]) -> Iterator[str]:
    """Yield a warning for each definition that is replaced by another with the same ID."""
    yield from duplicate_warnings((f"service {service.definition.service_id()!r}", service) for service in services)
    yield from duplicate_warnings((f"check {check.check_id()!r}", check) for check in checks)


def _definitions(reading: Reading, kind: type[T], *keys: str) -> Iterator[tuple[str, T, str]]:
    """Yield (name for error messages, definition, token)."""
    for row in reading.rows(*keys):
        if not isinstance(row, Mapping):
            reading.fault(keys[0], "must be a table")
            continue
        fields, token = from_file(row, kind)
        named = _named(keys[0], row)
        try:
            with _prefix_warnings(named):
                definition = convert(fields, kind)
        except BadJson as error:
            reading.fault(named, _short(error))
        else:
            yield named, definition, token


@contextmanager
def _prefix_warnings(named: str) -> Iterator[None]:
    """Prefix warnings with the name of the definition that they are about."""
    warnings: list[str] = []
    with WarningsTo(warnings.append):
        yield
    for warning in warnings:
        warn(f"{named}: {warning}")


def _named(kind: str, row: Mapping[str, Any]) -> str:
    wanted: Iterable[str] = ("name", "id")
    found = (value for want in wanted for key, value in row.items() if key.lower() == want and value)
    return f"{kind} {next(found, '(without a name)')!r}"


def _short(error: BadJson) -> str:
    return str(error).removeprefix("Request decode failed: ")
