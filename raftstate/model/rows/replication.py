"""Replication of global objects from the primary datacenter: which datacenter that is, and this one's progress.

Global objects are ACL policies, roles, non-local tokens, configuration entries and intentions. A *promotion* makes a
secondary datacenter the primary.
"""

import msgspec

from raftstate.model.wire import Row, Wire

ObjectKey = tuple[str, ...]
"""Identifies a global object: the name of its table, followed by its key in that table."""


class Primary(Wire, frozen=True):
    """Names the primary datacenter. Of two with the same ``origin``, the one with the higher `rank` is current."""

    datacenter: str
    epoch: int = 0
    """The number of promotions so far."""
    origin: str = ""
    """The primary at epoch 0. It distinguishes groups of datacenters that have separate primaries."""
    previous_cluster: str = ""
    """The cluster ID of the primary before the last promotion."""
    previous_index: int = 0
    """The index in that cluster's log up to which the promoted datacenter had replicated."""
    separated_from: str = ""
    """The cluster ID of a previous primary that was no longer federated at the time of a promotion. The datacenters
    that stayed with that cluster do not follow this primary."""

    @property
    def rank(self) -> tuple[int, str]:
        """The sort key: the epoch, then the datacenter name as a tie-breaker between concurrent promotions."""
        return self.epoch, self.datacenter


class ReplicationState(Row, frozen=True):
    """This datacenter's role. A primary that was never part of a promotion has no such row."""

    primary: Primary
    is_secondary: bool = False
    """If set, only replication may change global objects."""
    is_switching: bool = False
    """Whether another datacenter was promoted, and replication from it has not started yet."""
    has_copy: bool = False
    """Whether this datacenter has held a complete set of global objects."""
    source_cluster: str = ""
    """The ID of the cluster that the global objects were replicated from."""
    source_index: int = 0
    """The index in that cluster's log that they correspond to; 0 during the first synchronization."""
    unreplicated: tuple[int, int] = (0, 0)
    """The range (after, until] of local log indexes whose changes the primary may never have seen.

    When the first synchronization overwrites such a change, it records a `DiscardedChange`.
    """
    synced_at: str = ""
    """When the primary had ``source_index``, or this datacenter stopped being the primary, in RFC 3339."""


class ObjectChange(msgspec.Struct, frozen=True, array_like=True):
    """The current version of one global object."""

    key: ObjectKey
    row: bytes = b""
    """The row as MessagePack, without indexes; empty if the object does not exist."""


class DiscardedChange(Row, frozen=True):
    """A change that this datacenter had accepted, and that the primary's version replaced."""

    key: ObjectKey
    name: str
    """The object's user-facing name, such as ``policy deploy``."""
    change: str
    """``created``, ``updated`` or ``deleted``, compared with the primary."""
    definition: str
    """The discarded version as JSON, without secrets; empty for a deletion."""
    discarded_at: str
