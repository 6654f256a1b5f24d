"""Validates and classifies a merged configuration, using the table in `node.consul_config.keys`. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from node.consul_config.ignored import ignored_settings
from node.consul_config.keys import HARMLESS, KEYS, KINDS, OLD_NAMES, TABLES
from raftstate.model.durations import parse_duration_s
from raftstate.model.similar import most_similar


@dataclass
class Reading:
    """A configuration's values, by full key name."""

    values: dict[str, Any] = field(default_factory=dict)
    """The values of the keys that are copied or read."""
    notes: dict[str, list[str]] = field(default_factory=dict)
    """By reason: the keys that are not needed."""
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def given(self, key: str) -> bool:
        """Whether the key has a value that is not empty."""
        return self.values.get(key) not in (None, "", [], {})

    def text(self, key: str, default: str = "") -> str:
        return str(self.values.get(key) or "").strip() or default

    def boolean(self, key: str, default: bool = False) -> bool:
        return bool(self.values.get(key, default))

    def integer(self, key: str, default: int = 0) -> int:
        return int(self.values.get(key, default))

    def seconds(self, key: str, default: str) -> float:
        try:
            return parse_duration_s(self.text(key, default))
        except ValueError as error:
            self.fault(key, str(error))
            return 0.0

    def rows(self, *keys: str) -> list[Any]:
        """Return the elements of list values."""
        return [row for key in keys for row in self.values.get(key, ())]

    def fault(self, key: str, text: str) -> None:
        """Record an error for a key."""
        self.problems.append(f"{key}: {text}")


def read(config: Mapping[str, Any]) -> Reading:
    """Classify the keys of a merged configuration; unknown keys are errors."""
    reading = Reading()
    flat = dict(_flat(config, "", reading))
    for old, name in OLD_NAMES.items():
        if old in flat and flat.setdefault(name, flat[old]) != flat[old]:
            reading.warnings.append(f"{old} has no effect: {name} is set too, and takes precedence")
    ignored = dict(ignored_settings(flat))
    reading.warnings += [f"{key} has no effect: {instead}" for key, instead in ignored.items()]
    for name, value in flat.items():
        if name not in OLD_NAMES:
            _store(reading, name, value, warned=name in ignored)
    return reading


def _flat(table: Mapping[str, Any], at: str, reading: Reading) -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        path = f"{at}{name}"
        if path in KEYS or path in OLD_NAMES:
            yield path, value
        elif path not in TABLES:
            here = [key[len(at) :].partition(".")[0] for key in (*KEYS, *OLD_NAMES) if key.startswith(at)]
            near = most_similar(name, here)
            reading.fault(path, "unknown key" + (f"; did you mean {near!r}?" if near else ""))
        elif isinstance(value, Mapping):
            yield from _flat(value, f"{path}.", reading)
        else:
            reading.fault(path, "must be a table")


def _is_of(kind: str, value: Any) -> bool:
    if isinstance(value, bool):
        return kind == "truth"
    if kind in ("texts", "map") and isinstance(value, list | dict):
        members = value.values() if isinstance(value, dict) else value
        if not all(isinstance(member, str) for member in members):
            return False
    return isinstance(value, KINDS[kind][0])


def _store(reading: Reading, name: str, value: Any, *, warned: bool) -> None:
    key = KEYS[name]
    if not _is_of(key.kind, value):
        reading.fault(name, f"must be {KINDS[key.kind][1]}")  # without the value, which may be a secret
    elif key.fate in ("copied", "read"):
        reading.values[name] = value
    elif key.fate == "not needed":
        if not warned:
            reading.notes.setdefault(key.text, []).append(name)
    elif value not in HARMLESS.get(name, (False, 0, "", [], {})):
        reading.fault(name, f"is not supported. Instead: {key.text}")
