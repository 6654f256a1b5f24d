"""Prepared queries: stored lookups of a service's healthy instances, with an ID and an optional name."""

from collections.abc import Mapping
from typing import ClassVar

import msgspec

from raftstate.model.values.clean import Name
from raftstate.model.wire import Row, Wire

NAME_PREFIX_MATCH = "name_prefix_match"
"""The only template type: it matches every requested name that starts with the template's name."""


class QueryTemplate(Wire, frozen=True):
    """Makes a query match many names; see `raftstate.model.rows.query_template`."""

    type: str = ""
    """`NAME_PREFIX_MATCH`, or empty if the query is not a template."""
    regexp: str = ""
    remove_empty_tags: bool = False


class QueryFailoverTarget(Wire, frozen=True):
    """A datacenter or a peer to try."""

    datacenter: str = ""
    peer: str = ""


class QueryFailover(Wire, frozen=True):
    """The datacenters to try, in order, if the query's own has no matching instance."""

    misplaced_fields: ClassVar[Mapping[str, str]] = {"datacenter": "list it in Datacenters or Targets"}

    nearest_n: int = 0
    """How many datacenters are chosen by round-trip time. They come before `datacenters`."""
    datacenters: tuple[str, ...] = ()
    targets: tuple[QueryFailoverTarget, ...] = ()
    """An alternative to the other two fields."""

    @property
    def is_set(self) -> bool:
        """Whether there is anything to try."""
        return bool(self.nearest_n or self.datacenters or self.targets)


class ServiceQuery(Wire, frozen=True):
    """Which instances of a service a query returns."""

    field_levels: ClassVar[Mapping[str, int]] = {"failover": 2}

    service: Name = ""
    only_passing: bool = False
    """Also exclude instances with warnings."""
    ignore_check_ids: tuple[str, ...] = msgspec.field(default=(), name="IgnoreCheckIDs")
    near: str = ""
    """Sort by proximity to this node. ``_agent`` is the agent that handles the request, and ``_ip`` the client."""
    tags: tuple[str, ...] = ()
    """Required tags. A tag that begins with ``!`` must be absent."""
    node_meta: dict[str, str] = {}
    service_meta: dict[str, str] = {}
    connect: bool = False
    """Return the service's mesh endpoints."""
    failover: QueryFailover = QueryFailover()


class PreparedQuery(Row, frozen=True):
    """A prepared query. A query that has neither a name nor a template belongs to a session."""

    id: str
    service: ServiceQuery
    name: str = ""
    session: str = ""
    """The query is deleted when this session ends."""
    token_hash: str = ""
    """Hash of the ACL token that the query runs with; empty uses the client's token."""
    sealed_token: bytes = b""
    """That token's secret, encrypted under the cluster key."""
    template: QueryTemplate = QueryTemplate()
    dns_ttl: str = ""

    @property
    def rule_name(self) -> str | None:
        """The name that ACL rules apply to; None for a query that has only an ID."""
        return self.name if self.name or self.template.type else None
