"""The node settings that the cluster owns. `node.config.settings` declares and validates them."""

import zlib

import msgspec

from raftstate.model.wire import Row, Wire


class ClusterSetting(Row, frozen=True):
    """The value of one setting for all nodes."""

    name: str
    field_value: str
    server: str = ""
    """The server from whose configuration it comes; empty if an operator has set it."""


class ClusterSettings(Wire, frozen=True):
    """What nodes follow."""

    rows: tuple[ClusterSetting, ...] = ()
    is_adopted: bool = False
    """Whether the new default ``cluster-settings`` is in effect."""

    @property
    def version(self) -> str:
        """Changes with the content, also across a restore. It is empty if there is nothing to follow."""
        return f"{zlib.crc32(msgspec.json.encode(self)):x}" if self.rows else ""
