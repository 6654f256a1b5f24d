"""What each feature level has changed in the outcome of commands. Pure.

A journal stores commands, so a log must be replayed by the rules of the level at which it was written. To change an
outcome, add a rule for the newest level here, and keep the former outcome in the handler, for when the rule is off.
A rule never changes once it is released. `raftstate.model.levels` explains levels, and how new data declares one.
"""

from functools import cache
from typing import Annotated, NamedTuple, get_type_hints


class Since(NamedTuple):
    """The level from which a rule applies."""

    level: int


class Rules(NamedTuple):
    """The rules that apply at one level."""

    allows_large_transactions: Annotated[bool, Since(1)]
    """A transaction may have more than 64 operations."""
    keeps_order_of_sources: Annotated[bool, Since(1)]
    """The sources of a ``service-intentions`` entry are read in the order in which they were written."""

    allows_linked_clusters: Annotated[bool, Since(2)]
    """A resolver can name another datacenter or a peer, and a source of an intention can name a peer."""
    assigns_virtual_addresses: Annotated[bool, Since(2)]
    compares_types: Annotated[bool, Since(2)]
    """A write that only changes 1 to true is not skipped."""
    hides_agent_version: Annotated[bool, Since(2)]
    """Upgrading an agent does not change its node's ``ModifyIndex``, since the catalog does not show the version."""
    protects_entries_in_use: Annotated[bool, Since(2)]
    """An entry cannot be deleted while the state refers to it."""
    records_entry_jwt: Annotated[bool, Since(2)]
    """The top-level ``JWT`` of an entry is stored. Without this, it is the requirement that all sources share."""
    rewords_transaction_errors: Annotated[bool, Since(2)]
    """See `raftstate.state.txn_messages`."""

    corrects_clock: Annotated[bool, Since(3)]
    """Log time can go back, after a leader's clock was ahead."""
    remembers_sidecar_addresses: Annotated[bool, Since(3)]
    """The virtual addresses and ``DialedDirectly`` that a service's sidecars have registered outlast them."""

    audits_details: Annotated[bool, Since(4)]
    """The audit log shows more fields of a write, instead of their hashes."""
    keeps_port_tables: Annotated[bool, Since(4)]
    """A service's named ports are stored, instead of being derived from its current instances."""
    records_every_host: Annotated[bool, Since(4)]
    """Each host that has ACL tokens is recorded. Without this, a cluster's first server is not."""
    restore_keeps_node_ca: Annotated[bool, Since(4)]
    """Without this, a restore keeps the node CA only in a cluster that has a ``KeyState``."""
    routes_kubernetes_services: Annotated[bool, Since(4)]

    cuts_large_trees: Annotated[bool, Since(5)]
    """Deleting a large tree of keys leaves one tombstone, and reaping tombstones does not visit all of them."""
    relaxes_names_and_tags: Annotated[bool, Since(5)]
    """A service outside the mesh needs no mesh name, and tags have higher limits."""
    touches_all_listings: Annotated[bool, Since(5)]
    """A change of a node's metadata touches its checks, and each change of an instance touches their list."""

    expires_requests_by_command: Annotated[bool, Since(7)]
    """The leader expires request IDs. Without this, any excess evicts the oldest, by their age in log time."""
    leader_times_lock_delays: Annotated[bool, Since(7)]
    """Without this, a lock delay is measured in log time."""

    can_ignore_case: Annotated[bool, Since(8)]
    """The new default ``names-ignore-case`` applies to writes and entries."""
    delete_cas_needs_row: Annotated[bool, Since(8)]
    """As in Consul, a transaction's ``delete-cas`` fails if the node, service or check is absent."""
    external_node_can_be_replaced: Annotated[bool, Since(8)]
    """As in Consul, a registration in the catalog can take the name of a node that has no agent."""
    separates_ids_in_batch: Annotated[bool, Since(8)]
    """The ID of an intention includes its entry's name, because the entries of a batch share their index."""
    split_takes_protocol: Annotated[bool, Since(8)]
    """As in Consul, a name that is split between HTTP services takes their protocol."""

    restore_awaits_agents: Annotated[bool, Since(9)]
    """See `raftstate.state.awaited_agents`."""
    restore_keeps_lock_indexes: Annotated[bool, Since(9)]

    entry_owns_jwt_and_meta: Annotated[bool, Since(10)]
    """The ``JWT`` and ``Meta`` of a ``service-intentions`` entry do not depend on its sources."""
    restore_keeps_revocations: Annotated[bool, Since(10)]
    """Without this, a restore replaces the revocations with those of the backup."""

    lower_case_takes_address: Annotated[bool, Since(11)]
    """A virtual address belongs to ``db`` while that has a sidecar, even if ``DB`` was registered first."""

    allows_large_values: Annotated[bool, Since(12)]
    """A key's value may exceed 512 KiB. Limits are settings, so they apply only before a write enters the log."""


@cache
def rules_at(level: int) -> Rules:
    """Return the rules of a cluster that has this level."""
    hints = get_type_hints(Rules, include_extras=True)
    return Rules(**{name: level >= hint.__metadata__[0].level for name, hint in hints.items()})
