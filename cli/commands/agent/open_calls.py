"""What ``maint``, ``drain`` and ``undrain`` share: maintenance mode, and the calls that are still open."""

from collections.abc import Iterable, Sequence

import msgspec

from cli.api.client import Api
from cli.errors import CliError
from cli.terminal.output import one_line
from raftstate.model.proxy.draining import InstanceCalls
from raftstate.model.values.wording import join_names


def fetch_open_calls(api: Api, instances: Sequence[str] = ()) -> list[InstanceCalls]:
    """Return the calls of these instances, or of all on the host. Raises UserFacingError."""
    rows = api.agent.open_calls(instances).find()
    if rows is None:  # Consul
        raise CliError("this agent cannot count open connections: use lictor maint")
    return msgspec.convert(rows, list[InstanceCalls])


def is_busy(row: InstanceCalls) -> bool:
    """Whether an instance has open calls, or a proxy that may have some."""
    return row.has_proxy and row.accepts_calls if row.calls is None else row.calls.count > 0


def describe_open_calls(rows: Iterable[InstanceCalls]) -> str:
    """Describe the calls of busy instances in one line."""
    return one_line("; ".join(f"{row.id} has {_describe(row)}" for row in rows))


def _describe(row: InstanceCalls) -> str:
    if row.calls is None:
        return "a proxy that does not report its connections, and may hang"
    parts = []
    for noun, by_caller in (("request", row.calls.requests), ("TCP connection", row.calls.connections)):
        if count := sum(by_caller.values()):
            callers = sorted(filter(None, by_caller))
            plural = "" if count == 1 else "s"
            origin = f" from {join_names(callers)}" if callers else ""
            parts.append(f"{count} open {noun}{plural}{origin}")
    return " and ".join(parts) or "had a call in the last second"
