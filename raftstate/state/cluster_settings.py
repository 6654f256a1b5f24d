"""The node settings that the cluster owns. A setting has a row once it has been changed."""

from raftstate.model.rows.cluster_settings import ClusterSetting, ClusterSettings
from raftstate.model.rows.new_defaults import CLUSTER_SETTINGS
from raftstate.state import new_defaults
from raftstate.state.commands import SetClusterSetting
from raftstate.state.refusal import INVALID, Refused
from raftstate.state.result import ReadResult
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.table import Table

ROWS_MAX = 256
TEXT_CHARS_MAX = 255
_WATCH = ("cluster-settings",)


class ClusterSettingRows(Table[str, ClusterSetting]):
    """Settings by their full keys."""

    name, row_type, keyed_by, since_level = "cluster-settings", ClusterSetting, "name", 5


def put(step: Step, command: SetClusterSetting) -> bool:
    """Store a setting."""
    table = step.store.of(ClusterSettingRows)
    row = command.setting
    if any(len(text) > TEXT_CHARS_MAX or not text.isprintable() for text in (row.name, row.field_value, row.server)):
        raise Refused(INVALID, f"a setting must have at most {TEXT_CHARS_MAX} printable characters")
    if row.name not in table.rows and len(table.rows) >= ROWS_MAX:
        raise Refused(INVALID, f"a cluster has at most {ROWS_MAX} settings")
    return step.put(table, row, _WATCH)


def stored_settings(store: Store) -> ClusterSettings:
    """Return the settings in a store."""
    rows = store.of(ClusterSettingRows).rows
    is_adopted = CLUSTER_SETTINGS.name in new_defaults.in_effect(store).value
    return ClusterSettings(rows=tuple(rows[name] for name in sorted(rows)), is_adopted=is_adopted)


def get(store: Store) -> ReadResult:
    """The settings that nodes follow."""
    defaults = new_defaults.in_effect(store)
    index = max(store.index_of([_WATCH]), defaults.index)
    return ReadResult(index, stored_settings(store), (_WATCH, *defaults.watch))
