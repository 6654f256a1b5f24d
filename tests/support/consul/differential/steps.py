"""A step of a sequence, and the random choices from which steps are made."""

import json
import random
from collections.abc import Sequence
from typing import Any, NamedTuple
from urllib.parse import urlencode

KEYS = ("a", "a/", "a/b", "a/b/c", "a/c", "ab", "b", "A")
NODES = ("n1", "n2", "m1")
SERVICES = ("web", "web2", "db")
INSTANCES = ("i1", "i2", "web")
CHECKS = ("c1", "c2", "service:i1")
STATUSES = ("passing", "passing", "warning", "critical")
TAGS = ("v1", "v2", "V1", "udp")
KINDS = ("service-router", "service-splitter", "service-resolver", "service-defaults", "proxy-defaults")
NEW_KINDS = ("ingress-gateway", "terminating-gateway", "service-intentions")
"""Consul 1.7 lacks these."""
AGENT = "agent"
NO_SUCH_ID = "00000000-1111-2222-3333-444444444444"

Json = dict[str, Any]


class Step(NamedTuple):
    """One call. ``$s0`` is the ID that a step with ``saves="$s0"`` got, and ``$(PATH#ID)`` a ModifyIndex."""

    kind: str
    method: str
    """An HTTP method, ``DNS``, or ``GRANT``, which replaces the permissions of the limited token or of its role."""
    path: str
    body: Any = None
    saves: str = ""
    is_limited: bool = False
    """Whether it uses the generated token."""
    is_expired: bool = False
    """Whether it uses a management token that has expired."""
    until: str = ""
    """It is repeated until the response matches this pattern."""
    then: tuple[Step, ...] = ()
    """Further calls that depend on time, so that each product gets them without a pause."""

    @property
    def is_read(self) -> bool:
        return self.method in ("GET", "DNS") or self.path.endswith("authorize")

    def __str__(self) -> str:
        body = "" if self.body is None else json.dumps(self.body)
        token = "expired" if self.is_expired else "limited" * self.is_limited
        return " ".join(filter(None, (token, self.method, self.path, body, self.saves)))


class Choices(random.Random):
    """A seed uses only some names, so that its steps meet each other."""

    def __init__(self, seed: int, *, is_old: bool = False) -> None:
        """``is_old``: use only what Consul 1.7 has."""
        super().__init__(seed)
        self.is_old = is_old
        self.nodes = self.sample(NODES, self.pick(1, 2, 3))
        self.names = self.sample(SERVICES, self.pick(2, 3))
        self.renames = self.random() < 0.5
        """Whether the IDs of nodes and instances move between names."""
        self._capitals = self.pick(0.03, 0.1, 0.3)

    def pick(self, *options: Any) -> Any:
        return self.choice(options)

    def some(self, chance: float = 0.35, /, **fields: Any) -> Json:
        return {name: value for name, value in fields.items() if self.random() < chance}

    def few(self, options: Sequence[str], least: int = 0) -> list[str]:
        return self.sample(options, self.randint(least, 2))

    def query(self, chance: float = 0.25, /, **fields: Any) -> str:
        chosen = {name.replace("_", "-"): value for name, value in self.some(chance, **fields).items()}
        return "?" + urlencode(chosen, doseq=True)

    def spelled(self, name: str) -> str:
        return name.upper() if self.random() < self._capitals else name

    def node(self, *others: str) -> str:
        return self.spelled(self.pick(*self.nodes, *others))

    def name(self, *others: str) -> str:
        return self.spelled(self.pick(*self.names, *others))

    def session_id(self) -> str:
        return self.choice(("$s0", "$s1"))

    def index(self, source: str) -> Any:
        return self.pick(0, 1, f"$({source})", f"$({source})")

    def meta(self) -> Json:
        return {"env": self.pick("prod", "dev")}


def with_parameter(path: str, parameter: str) -> str:
    return f"{path}{'&' if '?' in path else '?'}{parameter}"
