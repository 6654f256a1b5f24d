"""Validates and classifies a merged configuration, using the table in `node.config.consul.keys`. Pure."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from node.config.consul.keys import CONSUL_DEFAULTS, KEYS, KINDS, OLD_NAMES, OPEN_TABLES, TABLES
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.values.suggestions import most_similar

GRPC_VERIFY_KEY = "tls.grpc.verify_incoming"
_OPTIONAL_DURATIONS = ("default_query_time", "http_config.read_header_timeout")
"""An agent also starts if one of these is invalid."""


@dataclass
class ParsedConfig:
    """A configuration's values, by full key name."""

    values: dict[str, Any] = field(default_factory=dict)
    """The values of the supported keys: those that are copied to ``cluster.toml`` as they are, or translated."""
    notes: dict[str, list[str]] = field(default_factory=dict)
    """The keys that Lictor does not need, grouped by reason."""
    other_keys: dict[str, dict[str, Any]] = field(default_factory=dict, repr=False)
    """For each of `OPEN_TABLES`: the values of the keys that are not declared."""
    grpc_verify_key: str = ""
    """The key with which Consul would require a client certificate for gRPC over TLS; empty if there is none."""
    problems: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def is_set(self, key: str) -> bool:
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
            self.add_error(key, str(error))
            return 0.0

    def rows(self, *keys: str) -> list[Any]:
        """Return the elements of list values."""
        return [row for key in keys for row in self.values.get(key, ())]

    def denies_by_default(self) -> bool:
        """Whether ACLs are enabled, and deny what no rule allows."""
        return self.boolean("acl.enabled") and self.text("acl.default_policy") == "deny"

    def tls_key(self, name: str, protocol: str = "https") -> str:
        """Return the key that configures this TLS setting for a protocol; empty if none does."""
        keys = (f"tls.{table}.{name}" for table in (protocol, "defaults"))
        return next((key for key in keys if key in self.values), "")

    def ignore(self, key: str, behavior: str) -> None:
        """Warn that a key has no effect, and what happens instead."""
        self.warnings.append(f"{key} has no effect: {behavior}")

    def add_error(self, key: str, text: str) -> None:
        """Record an error for a key."""
        self.problems.append(f"{key}: {text}")


def classify_keys(config: Mapping[str, Any]) -> ParsedConfig:
    """Classify the keys of a merged configuration; unknown keys are errors."""
    parsed = ParsedConfig()
    flat = dict(_flatten(config, "", parsed))
    for old, name in OLD_NAMES.items():
        if old in flat and flat.setdefault(name, flat[old]) != flat[old]:
            parsed.warnings.append(f"{old} has no effect: {name} is set too, and takes precedence")
    for name, value in flat.items():
        if name not in OLD_NAMES:
            _store(parsed, name, value)
    parsed.grpc_verify_key = _grpc_verify_key(flat)
    _warn_of_combinations(parsed, flat)
    return parsed


def _grpc_verify_key(flat: Mapping[str, Any]) -> str:
    """In Consul, the older ``verify_incoming`` keeps gRPC from inheriting ``tls.defaults.verify_incoming``."""
    inherits = GRPC_VERIFY_KEY not in flat and "verify_incoming" not in flat
    key = "tls.defaults.verify_incoming" if inherits else GRPC_VERIFY_KEY
    return key if flat.get(key) is True else ""


def _warn_of_combinations(parsed: ParsedConfig, flat: Mapping[str, Any]) -> None:
    """Warn of keys that ask for a protection which other keys leave out."""
    if not parsed.boolean("acl.enabled"):
        disabled = "ACLs are disabled, so every request is allowed. Set acl.enabled = true"
        if parsed.text("acl.default_policy") == "deny":
            parsed.ignore("acl.default_policy", disabled)
        if parsed.is_set("acl.tokens.initial_management"):
            parsed.ignore("acl.tokens.initial_management", disabled)
    if flat.get("verify_incoming") is True and flat.get("verify_incoming_https") is False:
        parsed.warnings.append(
            "HTTPS does not require client certificates, because verify_incoming_https is false. Up to Consul 1.11, "
            "verify_incoming took precedence: to keep that, remove verify_incoming_https"
        )


def _flatten(table: Mapping[str, Any], prefix: str, parsed: ParsedConfig) -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        path = f"{prefix}{name}"
        if path in KEYS or path in OLD_NAMES:
            yield path, value
        elif prefix[:-1] in OPEN_TABLES:
            parsed.other_keys.setdefault(prefix[:-1], {})[name] = value
        elif path not in TABLES:
            siblings = [key[len(prefix) :].partition(".")[0] for key in (*KEYS, *OLD_NAMES) if key.startswith(prefix)]
            closest = most_similar(name, siblings)
            parsed.add_error(path, "unknown key" + (f"; did you mean {closest!r}?" if closest else ""))
        elif isinstance(value, Mapping):
            yield from _flatten(value, f"{path}.", parsed)
        else:
            parsed.add_error(path, "must be a table")


def _has_kind(kind: str, value: Any) -> bool:
    if isinstance(value, bool):
        return kind == "bool"
    if kind in ("list", "map") and isinstance(value, list | dict):
        members = value.values() if isinstance(value, dict) else value
        if not all(isinstance(member, str) for member in members):
            return False
    return isinstance(value, KINDS[kind][0])


def _is_positive_duration(text: str) -> bool:
    try:
        return parse_duration_s(text) > 0
    except ValueError:
        return False


def _store(parsed: ParsedConfig, name: str, value: Any) -> None:
    key = KEYS[name]
    if not _has_kind(key.kind, value):
        parsed.add_error(name, f"must be {KINDS[key.kind][1]}")  # without the value, which may be a secret
        return
    if name in _OPTIONAL_DURATIONS and not _is_positive_duration(value):
        parsed.ignore(name, 'it must be a positive duration, like "10s"')
        return
    if key.handling in ("copied", "read", "read in part", "restricting"):
        parsed.values[name] = value
    is_default = name in CONSUL_DEFAULTS and key.is_one_of(value, (CONSUL_DEFAULTS[name],))
    if key.handling == "not needed" or is_default:
        parsed.notes.setdefault(key.text, []).append(name)
    elif key.handling in ("read in part", "ignored") and not key.is_harmless(value):
        parsed.ignore(name, key.text)
    elif key.handling == "unsupported" and not key.is_harmless(value):
        parsed.add_error(name, f"is not supported. Instead: {key.text}")
