"""How the settings that the cluster owns combine with a node's own. Pure."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import combinations

from msgspec.structs import replace

from node.config.declarations import SETTINGS, SHARED, full_key, normalized
from node.config.reader import is_domain
from node.config.resolve import Configuration, Rank, Source
from node.config.settings import ClusterConfig, NodeConfig
from node.config.sources import parse_value
from node.config.toml_text import toml_value
from node.errors import BadRequest, ConfigErrors
from raftstate.model.rows.cluster_settings import ClusterSetting, ClusterSettings


def known(settings: ClusterSettings) -> dict[str, ClusterSetting]:
    """Return the settings that a node accepts from its servers. Others could make it run commands."""
    return {row.name: row for row in settings.rows if row.name in SHARED}


def is_overridden(local: Configuration, key: str, settings: ClusterSettings) -> bool:
    """Whether the node's operator has chosen a value, which takes precedence over the cluster's."""
    source = local.source_of(key)
    return source.rank is Rank.CHOSEN and not (settings.is_adopted and key in source.copies)


def with_cluster(local: Configuration, settings: ClusterSettings) -> Configuration:
    """Add as many of the cluster's values as are valid together with the node's own, so that it always starts."""
    rows = [row for key, row in known(settings).items() if not is_overridden(local, key, settings)]
    for size in range(len(rows), 0, -1):
        for subset in combinations(rows, size):
            with suppress(ConfigErrors):
                return with_rows(local, subset)
    return local


def with_rows(local: Configuration, rows: Iterable[ClusterSetting]) -> Configuration:
    """Replace a node's values with the cluster's. Raises ConfigErrors."""
    added = {row.name: _source(row) for row in rows}
    kept = tuple(
        replace(source, values={key: value for key, value in source.values.items() if key not in added})
        for source in local.sources
    )
    return replace(local, sources=kept).with_sources(*added.values())


def _source(row: ClusterSetting) -> Source:
    origin = f"cluster, from the configuration of {row.server}" if row.server else "cluster"
    return Source(Rank.CLUSTER, origin, {row.name: parse_value(row.name, row.field_value)})


def shared_values(config: ClusterConfig, node: NodeConfig) -> dict[str, str]:
    """Return a node's values, in the form that the cluster stores."""
    return {key: as_text(SETTINGS[key].value(config, node)) for key in SHARED}


def as_text(value: object) -> str:
    """The inverse of `parse_value`."""
    return value if isinstance(value, str) else toml_value(value)


def offers(local: Configuration, before: Mapping[str, str], settings: ClusterSettings) -> Iterator[ClusterSetting]:
    """Yield the values that have changed in a server's own configuration, and so become the cluster's.

    Removing a key from the configuration does not undo ``lictor settings set``: that is how a server follows it.
    """
    if not settings.is_adopted:
        return
    set_by_command = {row.name for row in settings.rows if not row.server}
    for key, value in shared_values(local.cluster, local.node).items():
        is_chosen = local.source_of(key).rank is Rank.CHOSEN
        if before.get(key, value) != value and (is_chosen or key not in set_by_command):
            yield ClusterSetting(name=key, field_value=value, server=local.node.name)


def checked_change(name: str, text: str, local: Configuration, settings: ClusterSettings) -> ClusterSetting:
    """Return the row for an operator's change, if this node could run with it. Raises BadRequest."""
    key = full_key(name, preferred=SHARED)
    if key not in SHARED:
        raise BadRequest(f"{key} is set on each node, in its configuration. The cluster owns {', '.join(SHARED)}")
    if not text.strip():
        raise BadRequest(f"{key} needs a value")
    row = ClusterSetting(name=key, field_value=as_text(normalized(key, parse_value(key, text))))
    if key == "cluster.dns_domain" and not is_domain(row.field_value):  # files may have any text, since 0.1.0
        raise BadRequest(f"{key} must be a name like mesh.example")
    try:
        with_rows(local, (known(settings) | {key: row}).values())
    except ConfigErrors as error:
        raise BadRequest("; ".join(error.problems)) from None
    return row
