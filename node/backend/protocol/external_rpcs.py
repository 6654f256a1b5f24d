"""Requests from agents to servers about external checks.

The server identifies the agent by its node certificate, so no ACL token is needed. An agent can write only the
results of its assigned checks.
"""

from typing import Any

import msgspec

from node.backend.protocol.declarations import (
    Callers,
    OperatorRpc,
    Retry,
    Reveals,
    Spec,
    Text,
)
from raftstate.model.rows.catalog import Check

NO_AGENT = "all agents have external_checks off"
"""Why a runnable check is not assigned to any agent."""


class AssignedCheck(msgspec.Struct, frozen=True):
    """A check that is assigned to an agent."""

    address: str
    """The node's address."""
    check: Check
    """The catalog row. A ping check has no status until its first run."""


class AssignedChecks(msgspec.Struct, frozen=True):
    """All external checks that are assigned to one agent."""

    version: str = ""
    checks: tuple[AssignedCheck, ...] = ()


class GetAssignedChecks(OperatorRpc[dict[str, Any]], frozen=True):
    """Return the calling agent's `AssignedChecks`."""

    spec = Spec("external.assigned", Callers.AGENTS, None, Retry.SAFE, caller_field="by")
    by: str = ""


class ReportResult(OperatorRpc[bool], frozen=True):
    """Write a check's result. Returns False if the check has changed; the agent then refetches its assignment."""

    spec = Spec("external.result", Callers.AGENTS, None, Retry.IDEMPOTENT, caller_field="by")
    node: Text
    check_id: Text
    status: Text
    output: str = ""
    by: str = ""


class RemoveInstance(OperatorRpc[bool], frozen=True):
    """Deregister the instance of a check that has been critical for longer than its definition allows."""

    spec = Spec("external.remove", Callers.AGENTS, None, Retry.IDEMPOTENT, caller_field="by")
    node: Text
    check_id: Text
    by: str = ""


class ListExternal(OperatorRpc[list[dict[str, Any]]], frozen=True):
    """List all external nodes with their checks and assigned agents, as `ExternalNode`."""

    spec = Spec("external.list", Callers.DATACENTERS, None, Retry.SAFE, reveals=Reveals.CATALOG)


class ExternalCheck(msgspec.Struct, frozen=True, rename="pascal"):
    """A check of an external node."""

    check_id: str = msgspec.field(name="CheckID")
    name: str
    service: str
    """Empty for a check of the node."""
    service_id: str = msgspec.field(name="ServiceID")
    status: str
    output: str
    checked_by: str
    """The agent that runs the check; empty if none does."""
    why: str = ""
    """Why no agent runs it."""


class ExternalNode(msgspec.Struct, frozen=True, rename="pascal"):
    """An external node."""

    node: str
    address: str
    checks: tuple[ExternalCheck, ...]
