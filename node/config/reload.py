"""Reloading ``cluster.toml``: which changed keys a running node applies, and which need a restart."""

from collections.abc import Iterable
from typing import Any

import msgspec

from node.config.declarations import SETTINGS, TABLES
from node.config.reader import Setting, file
from node.config.settings import ClusterConfig


class Changes(msgspec.Struct, frozen=True, rename="pascal"):
    """Changed keys by their path in the file, such as ``nodes.web-1.zone``."""

    applied: tuple[str, ...]
    need_restart: tuple[str, ...]

    def including(self, applied: Iterable[str] = (), need_restart: Iterable[str] = ()) -> Changes:
        """Return these changes and further ones, each once."""
        return Changes(
            tuple(dict.fromkeys((*self.applied, *applied))), tuple(dict.fromkeys((*self.need_restart, *need_restart)))
        )


def reloaded(running: ClusterConfig, loaded: ClusterConfig, name: str) -> tuple[ClusterConfig, Changes]:
    """Return the configuration that the node `name` has after a reload of the file, and what has changed.

    Raises ConfigErrors if the node is no longer in the file.
    """
    local = running.node(name)
    after = _with_live_keys("cluster", running, loaded, local.role)
    tables = {
        table: _with_live_keys(table, getattr(running, table), getattr(loaded, table), local.role)
        for table in TABLES.keys() - {"cluster", "node"}
    }
    others = running.nodes if local.is_server else loaded.nodes  # a client looks for the servers there
    nodes = others | {name: _with_live_keys("node", local, loaded.node(name), local.role)}
    after = msgspec.structs.replace(after, nodes=nodes, **tables)
    return after, Changes(applied=_differences(running, after, name), need_restart=_differences(after, loaded, name))


def _with_live_keys[S: msgspec.Struct](table: str, running: S, loaded: S, role: str) -> S:
    values = {}
    for item in SETTINGS.values():
        name = item.field.name
        if item.table == table and _applies(item.setting, role, getattr(running, name), getattr(loaded, name)):
            values[name] = getattr(loaded, name)
    return msgspec.structs.replace(running, **values)


def _applies(setting: Setting, role: str, old: object, new: object) -> bool:
    """A listener stays open until the restart, so it keeps a certificate or CA that is no longer named."""
    removes_file = setting.read is file and not new
    turns_on = setting.is_switch and not old
    return role in setting.reloads and not (removes_file or turns_on)


def _differences(old: ClusterConfig, new: ClusterConfig, name: str) -> tuple[str, ...]:
    before = _values(old, name)
    after = _values(new, name)
    return tuple(sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key)))


def _values(config: ClusterConfig, name: str) -> dict[str, Any]:
    """Return the values that matter to a node, by their keys in the file."""
    top = msgspec.structs.asdict(config)
    tables = {key: value for key, value in top.items() if isinstance(value, msgspec.Struct)}
    values = {f"cluster.{key}": value for key, value in top.items() if key not in ("path", "nodes", *tables)}
    for table, struct in {**tables, f"nodes.{name}": config.nodes[name]}.items():
        values |= {f"{table}.{key}": value for key, value in msgspec.structs.asdict(struct).items()}
    values = {key.removesuffix("_s"): value for key, value in values.items()}
    if config.nodes[name].is_server:
        return values  # servers announce their own address changes
    return values | {f"nodes.{node.name}.advertise_address": node.rpc_endpoint for node in config.servers()}
