"""The form of the table."""

from collections.abc import Callable, Mapping
from enum import Flag
from typing import Any, NamedTuple

from tests.support.consul.settings.site import Site


class Product(Flag):
    NEITHER = 0
    CONSUL = 1
    LICTOR = 2
    BOTH = 3


class Row(NamedTuple):
    """One key. Its values may have the placeholders of `Site.fill`, or be `Contents`."""

    key: str
    values: tuple[Any, Any]
    request: Callable[[Site], Any]
    results: tuple[Any, Any]
    """Consul's, for each value."""
    reloads: Product = Product.NEITHER
    """Which products apply a change at a reload. Otherwise Lictor must say that it needs a restart."""
    keeps_first: Product = Product.NEITHER
    """Which products store the first value in the cluster, and then ignore the file."""
    lictor: tuple[Any, Any] | None = None
    """Lictor's results, if they differ. It must then warn of the key."""
    is_noted: bool = False
    """Whether a note takes the place of that warning, because the value that differs is Consul's default."""
    is_only_for_joining: bool = False
    """Whether a restart would not apply a change either, once the agent has joined."""
    in_old_consul: bool = True
    """False if Consul 1.7 lacks the key. The results then follow from the source of Consul, or from the manual."""
    old_consul_reloads: bool = False
    """Whether Consul 1.7 applies a change at a reload, although today's Consul does not."""


class Run(NamedTuple):
    """Rows that share one agent. All get their first values together, and then all get their second ones."""

    name: str
    rows: tuple[Row, ...]
    config: Mapping[str, Any] = {}
    """Further keys, by their full names."""
    prepare: Callable[[Site], None] = lambda site: None
    """Runs once, after the first start."""
    others: Mapping[str, Mapping[str, Any]] = {}
    """Servers that run beside the agent, each as a cluster of its own: their keys, by their names."""
    newer: Mapping[str, Any] = {}
    """Like `config`, for keys that Consul 1.7 lacks."""

    @property
    def in_old_consul(self) -> bool:
        return any(row.in_old_consul for row in self.rows)
