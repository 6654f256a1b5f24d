"""Consul's annotations that pods and Services share, and Lictor's own labels. Pure.

Source: consul-k8s's "Annotations and Labels".
"""

import re
from collections.abc import Callable, Mapping

from node.config.input.scalars import whole_number

PREFIX = "consul.hashicorp.com/"

# The injector marks a pod with these. The annotation names its service.
INJECTED_LABEL = "lictor-injected"
SERVICE_ANNOTATION = "lictor-service"

# The label of the objects that catalog sync writes, and its value.
MANAGED_BY = "app.kubernetes.io/managed-by"
SYNC = "lictor-sync"


class Invalid(ValueError):
    """An object cannot be injected or synced. The message says why."""


class Annotations:
    """An object's Consul annotations, by their names without `PREFIX`. It records which of them were read."""

    def __init__(self, annotations: Mapping[str, str]) -> None:
        self._values = {key.removeprefix(PREFIX): text for key, text in annotations.items() if key.startswith(PREFIX)}
        self._read: set[str] = set()

    def get[T](self, name: str, parse: Callable[[str], T], default: T) -> T:
        """Return a parsed value. ``parse`` raises ValueError with what it expects, and this method raises Invalid."""
        self._read.add(name)
        text = self._values.get(name, "").strip()
        return _parsed(name, text, parse) if text else default

    def items[T](self, name: str, parse: Callable[[str], T]) -> tuple[T, ...]:
        """Return the items of a comma-separated list, in which ``\\,`` is a comma. Raises Invalid."""
        texts = (text.strip().replace("\\,", ",") for text in re.split(r"(?<!\\),", self.get(name, str, "")))
        return tuple(_parsed(name, text, parse) for text in texts if text)

    def meta(self) -> dict[str, str]:
        """Return the instance's metadata."""
        names = [name for name in self._values if name.startswith("service-meta-")]
        return {name.removeprefix("service-meta-"): self.get(name, str, "") for name in names}

    def weight(self) -> int:
        """Return the instance's weight. Raises Invalid."""
        return self.get("service-weight", _positive, 1)

    def unread(self) -> list[str]:
        """Return the full names of the annotations that nothing has asked for."""
        return sorted(PREFIX + name for name in self._values.keys() - self._read)


def _parsed[T](name: str, text: str, parse: Callable[[str], T]) -> T:
    try:
        return parse(text)
    except ValueError as error:
        raise Invalid(f"the annotation {PREFIX}{name} has {text[:80]!r}, which must be {error}") from None


def _positive(text: str) -> int:
    if not 1 <= (number := whole_number(text)) <= 65535:
        raise ValueError("from 1 to 65535")
    return number
