"""All settings by their full keys, such as ``dns.node_ttl``. The table ``node`` is the node's own section."""

from pathlib import Path
from typing import Any

import msgspec

from node.config.reader import Setting, TableReader, settings_of
from node.config.settings import ClusterConfig, NodeConfig
from node.errors import BadRequest
from raftstate.model.values.durations import format_duration
from raftstate.model.values.suggestions import most_similar

_NOT_KEYS = ("path", "host_directory", "name", "nodes", "renamed", "workloads")
"""The fields of `ClusterConfig` and `NodeConfig` that are not settings."""


def _is_table(type_: object) -> bool:
    return isinstance(type_, type) and issubclass(type_, msgspec.Struct)


TABLES: dict[str, type[msgspec.Struct]] = {
    "cluster": ClusterConfig,
    **{key: type_ for _, key, type_, _ in settings_of(ClusterConfig) if _is_table(type_) and key not in _NOT_KEYS},
    "node": NodeConfig,
}


class Declaration(msgspec.Struct, frozen=True):
    """One setting."""

    table: str
    key: str
    field: msgspec.structs.FieldInfo
    type: Any
    setting: Setting

    def value(self, config: ClusterConfig, node: NodeConfig) -> Any:
        """Return its value for a node, as ``cluster.toml`` would have it."""
        owner = {"cluster": config, "node": node}.get(self.table) or getattr(config, self.table)
        return self.as_written(getattr(owner, self.field.name))

    @property
    def is_duration(self) -> bool:
        return self.field.name.endswith("_s")

    def as_written(self, value: Any) -> Any:
        """Return a value of its field in the form that its key has."""
        match value:
            case float() if self.is_duration:
                return format_duration(value)
            case Path():
                return str(value)
            case tuple():
                return list(value)
            case dict():
                return {name: self.as_written(item) for name, item in value.items()}
        return value


SETTINGS = {
    f"{table}.{key}": Declaration(table, key, field, type_, setting)
    for table, struct in TABLES.items()
    for field, key, type_, setting in settings_of(struct)
    if not (table in ("cluster", "node") and (key in _NOT_KEYS or _is_table(type_)))
}
SHARED = tuple(key for key, declared in SETTINGS.items() if declared.setting.shared)
"""The settings that the cluster owns."""


def full_key(name: str, preferred: tuple[str, ...] = ()) -> str:
    """Return the setting that a user means. The table may be omitted if that is unambiguous. Raises BadRequest."""
    matches = [key for key, declared in SETTINGS.items() if name in (key, declared.key)]
    matches = [key for key in matches if key in preferred] or matches
    if len(matches) > 1:
        raise BadRequest(f"{name} is ambiguous: use {' or '.join(matches)}")
    if not matches:
        closest = most_similar(name[:80], [*SETTINGS, *(declared.key for declared in SETTINGS.values())])
        hint = f"did you mean {closest!r}?" if closest else "see: lictor settings list -all"
        raise BadRequest(f"there is no setting {name[:80]!r}; {hint}")
    return matches[0]


def normalized(key: str, value: Any) -> Any:
    """Validate one value on its own, and return its canonical form. Raises BadRequest."""
    declared = SETTINGS[key]
    table = TableReader(declared.table, {declared.key: value}, [], Path())
    parsed = table.read_key(declared.key, declared.type, declared.setting, declared.field.default)
    if table.problems:
        raise BadRequest(table.problems[0])
    return declared.as_written(parsed)
