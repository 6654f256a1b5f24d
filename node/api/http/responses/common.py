"""Base types for responses, and responses shared by several endpoints.

A response has its own type if its fields differ from the model's row. Fields have the same names as in the model, so
`raftstate.model.wire.from_fields_of` can copy their values from a row.
"""

from typing import TypedDict

import msgspec

from raftstate.model.wire import consul_name


class ResponseBody(
    msgspec.Struct, frozen=True, kw_only=True, rename=consul_name, omit_defaults=True, forbid_unknown_fields=True
):
    """Base class of responses.

    Fields use Consul's names in JSON, and are omitted when they have their default value.
    """


class Empty(TypedDict):
    """``{}``."""


class Created(TypedDict):
    """The ID of the created object."""

    ID: str


class FreshnessRow(TypedDict):
    """Consul's ``QueryMeta``, in the response body. The headers carry the same information."""

    Index: int
    LastContact: int
    """Nanoseconds."""
    KnownLeader: bool
    ConsistencyLevel: str
    NotModified: bool
    Backend: int
    ResultsFilteredByACLs: bool
