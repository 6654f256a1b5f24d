"""Service and check definitions in configuration files, in the form that the agent registers. Pure."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import msgspec

from node.config.consul.parsed_config import ParsedConfig
from node.config.definitions.files import catalog_errors, duplicate_warnings, from_file, validation_errors
from node.config.definitions.services_and_checks import CheckDefinition, ServiceDefinition
from node.config.input.consul_json import BadJson, convert
from raftstate.model.values.input_warnings import WarningsTo, warn


class ConfiguredService(msgspec.Struct, frozen=True):
    """A service defined in the configuration, and the token with which it is registered."""

    definition: ServiceDefinition
    token: str = ""


class ConfiguredCheck(msgspec.Struct, frozen=True):
    """A check defined in the configuration, and the token with which it is registered."""

    definition: CheckDefinition
    token: str = ""

    def check_id(self) -> str:
        """Return the check's id on its agent."""
        return self.definition.check_id or self.definition.name


def read_services(parsed: ParsedConfig) -> Iterator[ConfiguredService]:
    """Yield the services, recording any errors in the `ParsedConfig`."""
    for label, definition, token in _definitions(parsed, ServiceDefinition, "service", "services"):
        with _prefix_warnings(label):
            for problem in validation_errors(definition):
                parsed.add_error(label, problem)
        yield ConfiguredService(definition, token)


def read_checks(parsed: ParsedConfig) -> Iterator[ConfiguredCheck]:
    """Yield the standalone checks."""
    for label, definition, token in _definitions(parsed, CheckDefinition, "check", "checks"):
        with _prefix_warnings(label):
            problem = definition.problem(scripts_enabled=True)
            if not problem and not (definition.name or definition.check_id):
                problem = "has neither a name nor an id"
            for error in [problem] if problem else catalog_errors(definition):
                parsed.add_error(label, error)
        yield ConfiguredCheck(definition, token)


def replacement_warnings(services: Iterable[ConfiguredService], checks: Iterable[ConfiguredCheck]) -> Iterator[str]:
    """Yield a warning for each definition that is replaced by another with the same ID."""
    yield from duplicate_warnings((f"service {service.definition.service_id()!r}", service) for service in services)
    yield from duplicate_warnings((f"check {check.check_id()!r}", check) for check in checks)


def _definitions[T: (ServiceDefinition, CheckDefinition)](
    parsed: ParsedConfig, kind: type[T], *keys: str
) -> Iterator[tuple[str, T, str]]:
    """Yield (name for error messages, definition, token)."""
    for row in parsed.rows(*keys):
        if not isinstance(row, Mapping):
            parsed.add_error(keys[0], "must be a table")
            continue
        fields, token = from_file(row, kind)
        label = _label(keys[0], row)
        try:
            with _prefix_warnings(label):
                definition = convert(fields, kind)
        except BadJson as error:
            parsed.add_error(label, error.problem)
        else:
            yield label, definition, token


@contextmanager
def _prefix_warnings(label: str) -> Iterator[None]:
    """Prefix warnings with the name of the definition that they are about."""
    warnings: list[str] = []
    with WarningsTo(warnings.append):
        yield
    for warning in warnings:
        warn(f"{label}: {warning}")


def _label(kind: str, row: Mapping[str, Any]) -> str:
    id_keys: Iterable[str] = ("name", "id")
    names = (value for id_key in id_keys for key, value in row.items() if key.lower() == id_key and value)
    return f"{kind} {next(names, '(without a name)')!r}"
