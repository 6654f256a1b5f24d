"""Describes each of a node's settings for its operator. Pure."""

from typing import Any, NamedTuple

from node.config.declarations import SETTINGS
from node.config.resolve import Configuration
from node.config.shared import known
from raftstate.model.rows.cluster_settings import ClusterSettings
from raftstate.model.wire import Wire

HIDDEN = "hidden"


class NodeSettings(NamedTuple):
    """What a node runs with, what it would have after a restart, and what it knows of the cluster."""

    running: Configuration
    wanted: Configuration
    cluster: ClusterSettings


class EffectiveSetting(Wire, frozen=True):
    """One setting of one node."""

    name: str
    value: Any
    origin: str
    after_restart: Any
    """The value that waits for a restart, to which `origin` then refers; null if there is none."""
    cluster_wide: bool
    cluster_value: str
    """Empty if the cluster has none."""
    cluster_index: int
    """The index at which the cluster's value was last changed; 0 if it has none."""


def explain(running: Configuration, wanted: Configuration, cluster: ClusterSettings) -> list[EffectiveSetting]:
    """Return all settings, without secrets."""
    rows = known(cluster)
    return [
        EffectiveSetting(
            name=key,
            value=_shown(running, key),
            origin=wanted.source_of(key).origin,
            after_restart=_shown(wanted, key) if wanted.value(key) != running.value(key) else None,
            cluster_wide=declared.setting.shared,
            cluster_value=rows[key].field_value if key in rows else "",
            cluster_index=rows[key].modify_index if key in rows else 0,
        )
        for key, declared in SETTINGS.items()
    ]


def _shown(configuration: Configuration, key: str) -> Any:
    value = configuration.value(key)
    return HIDDEN if value and SETTINGS[key].setting.secret else value
