"""Shared helpers for tests of tracing through sidecars."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

from tests.support.sidecars.agentless import Member, Mesh
from tests.support.telemetry.otlp import Collector, Span

TRACE, PARENT = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"


CALLERS = f"00-{TRACE}-{PARENT}-01"


@contextlib.asynccontextmanager
async def collecting() -> AsyncIterator[Collector]:
    collector = Collector()
    await collector.start()
    try:
        yield collector
    finally:
        await collector.stop()


def check_chain(ours: Span, theirs: Span, *, parent: str = PARENT) -> None:
    """Check that the spans form a chain: the caller's sidecar, then the destination's."""
    assert (ours.kind, theirs.kind) == (3, 2)
    assert ours.trace_id == theirs.trace_id
    assert ours.parent_span_id == parent
    assert theirs.parent_span_id == ours.span_id
    assert int(ours.start_time_unix_nano) <= int(theirs.end_time_unix_nano)


def traced_by(mesh: Mesh, collector: Collector) -> Mesh:
    """Let every member of the mesh export to the collector."""
    make = mesh.member

    async def member(service: str, instance: str, **arguments: Any) -> Member:
        options = {**(arguments.pop("options", None) or {}), "otlp_endpoint": collector.endpoint}
        return await make(service, instance, options=options, **arguments)

    mesh.member = member  # type: ignore[method-assign]
    return mesh
