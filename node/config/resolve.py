"""Merges sources into the one configuration that a node runs with. Pure."""

from collections.abc import Iterable, Mapping
from enum import IntEnum
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from node.config.declarations import SETTINGS
from node.config.file import read_tables
from node.config.settings import ClusterConfig, NodeConfig
from node.errors import ConfigErrors


class Rank(IntEnum):
    """How a value came about. A higher rank overrides a lower one, and within a rank the later source wins."""

    LEARNED = 1
    """From the node's join."""
    DEFAULT = 2
    """The default of an input format, where that is not the declared one."""
    CLUSTER = 3
    CHOSEN = 4
    MOVED = 5
    """The address that has replaced one that the host no longer has."""
    IMPOSED = 6
    """What the servers enforce, so that a client agent must enforce it too."""


class Source(msgspec.Struct, frozen=True):
    """Values by ``TABLE.KEY``. The node's own section is the table ``node``, and another's is ``nodes.NAME``."""

    rank: Rank
    origin: str
    values: Mapping[str, Any]
    spellings: Mapping[str, str] = {}
    """What the keys are called in the input, if that differs."""
    copies: frozenset[str] = frozenset()
    """The keys that a join up to 0.6.0 has copied from the servers. The operator may have edited them since."""


DEFAULTS = Source(Rank.DEFAULT, "default", {})


class Configuration(msgspec.Struct, frozen=True):
    """A node's effective settings, and the sources that they come from, weakest first."""

    cluster: ClusterConfig
    node: NodeConfig
    sources: tuple[Source, ...]

    def value(self, key: str) -> Any:
        """Return a setting's value, as ``cluster.toml`` would have it."""
        return SETTINGS[key].value(self.cluster, self.node)

    def source_of(self, key: str) -> Source:
        """Return the source that decides a setting."""
        return _source_of(key, self.sources)

    def with_sources(self, *sources: Source) -> Configuration:
        """Return the configuration with further sources. Raises ConfigErrors."""
        resolved = resolve((*self.sources, *sources), self.node.name, self.cluster.path, self.cluster.renamed)
        return resolved.with_host_directory(self.cluster.host_directory)

    def with_host_directory(self, directory: Path) -> Configuration:
        """Return the configuration with another `ClusterConfig.host_directory`."""
        return replace(self, cluster=replace(self.cluster, host_directory=directory))


def resolve(sources: Iterable[Source], name: str, path: Path, renamed: Mapping[str, str] = {}) -> Configuration:
    """Return the configuration of the node ``name``. Paths are relative to the file ``path``. Raises ConfigErrors."""
    ordered = tuple(sorted(sources, key=lambda source: source.rank))
    try:
        cluster = read_tables(tables_of(ordered, name), path, renamed, needs_servers=False)
    except ConfigErrors as error:
        raise ConfigErrors(
            "the configuration", [_as_spelled(text, name, ordered) for text in error.problems]
        ) from None
    return Configuration(cluster, cluster.node(name), ordered)


def flattened(tables: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Return the values of tables by ``TABLE.KEY``."""
    return {f"{name}.{key}": value for name, table in tables.items() for key, value in table.items()}


def tables_of(sources: Iterable[Source], name: str) -> dict[str, dict[str, Any]]:
    """Merge sources, weakest first, into the tables of a ``cluster.toml`` for the node ``name``."""
    tables: dict[str, dict[str, Any]] = {}
    for source in sources:
        for full_key, value in source.values.items():
            table, _, key = full_key.partition(".")
            tables.setdefault(table, {})[key] = value
    tables.setdefault("nodes", {})[name] = tables.pop("node", {})
    return tables


def _source_of(key: str, sources: tuple[Source, ...]) -> Source:
    return next((source for source in reversed(sources) if key in source.values), DEFAULTS)


def _as_spelled(problem: str, name: str, sources: tuple[Source, ...]) -> str:
    """Return an error with its key as the operator wrote it."""
    key, colon, text = problem.partition(":")
    key = key.replace(f"nodes.{name}.", "node.", 1)
    return f"{_source_of(key, sources).spellings.get(key, key)}{colon}{text}"
