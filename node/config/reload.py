"""Reloading ``cluster.toml``: which changed keys a running node applies, and which need a restart."""

from typing import Any

import msgspec

from node.config.declarations import SETTINGS, TABLES
from node.config.settings import ClusterConfig


class Changes(msgspec.Struct, frozen=True, rename="pascal"):
    """Changed keys by their path in the file, such as ``nodes.web-1.zone``."""

    applied: tuple[str, ...]
    need_restart: tuple[str, ...]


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
    names = [item.field.name for item in SETTINGS.values() if item.table == table and role in item.setting.reloads]
    return msgspec.structs.replace(running, **{name: getattr(loaded, name) for name in names})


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
