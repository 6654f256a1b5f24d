"""A proxy's policy moves to an older state, or to another history, only through the operator's latest recovery.

A *stamp* is an intention that applies to every proxy, but to no real call, and that nobody deletes. The stamps of a
policy therefore show which writes it has, and a running proxy that loses one has gone back.
"""

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from pkgutil import resolve_name
from typing import Any

from tests.simulation.cluster.hosts import Host
from tests.simulation.cluster.verdict import Invariant, require, violate
from tests.simulation.system.kernel import KERNEL, Process

PREFIX = "stamp-"

Stamps = frozenset[str]


class Policies:
    def __init__(self) -> None:
        self.acknowledged: Stamps = frozenset()
        """The stamps that the cluster is known to have."""
        self._binding: Stamps = frozenset()
        """The stamps that no proxy may lose, including those whose write has an unknown outcome."""
        self._is_recovering = False
        self._applied: dict[Process, Stamps] = {}
        self._numbers = itertools.count(1)

    def watch_proxies(self) -> None:
        """Judge every update that any proxy applies, however briefly it lasts."""
        configuration = resolve_name("proxy.config.configuration.Configuration")
        original = configuration.apply

        def apply(config: Any, update: Any) -> set[str]:
            changed = original(config, update)
            if update.intentions is not None:
                sources = (row.source_name for row in update.intentions)
                self._judge(KERNEL.process, frozenset(name for name in sources if name.startswith(PREFIX)))
            return changed

        configuration.apply = apply

    def _judge(self, proxy: Process, stamps: Stamps) -> None:
        if lost := (self._applied.get(proxy, frozenset()) - stamps) & self._binding:
            violate(Invariant.POLICY, f"{proxy.name} on {proxy.machine.name} has lost the intentions {sorted(lost)}")
        self._applied[proxy] = stamps

    def stamp(self, host: Host) -> str:
        """Write a stamp. Raises Failed."""
        name = f"{PREFIX}{next(self._numbers)}"
        if not self._is_recovering:
            self._binding |= {name}
        host.put(path_of(name), {"Action": "deny"})
        if name in self._binding:
            self.acknowledged |= {name}
        return name

    @contextmanager
    def recovering(self, kept: Stamps) -> Iterator[None]:
        """The operator returns to a state that has at least these stamps."""
        self._binding = kept
        self.acknowledged = kept
        self._is_recovering = True
        yield
        self._is_recovering = False

    def require_applied(self, host: Host, stamps: Stamps) -> None:
        """Require that the running proxies of a host have these stamps."""
        for proxy in host.processes:
            missing = stamps - self._applied.get(proxy, stamps)
            require(not missing, f"{proxy.name} on {host.name} lacks the intentions {sorted(missing)}")

    def require_current(self, host: Host) -> None:
        self.require_applied(host, self.acknowledged)


def path_of(stamp: str) -> str:
    return f"connect/intentions/exact?source={stamp}&destination=*"
