"""The sidecars that are registered with an agent, as it lists them for a shared proxy."""

from __future__ import annotations

from raftstate.model.wire import Wire

LOCAL_SIDECARS_PATH = "/v1/agent/connect/sidecars"
SHARED_NOTE = "Shared proxy"
"""The notes of the stream check of a sidecar that a shared proxy runs."""


class LocalSidecar(Wire, frozen=True):
    """A sidecar that ``lictor connect -sidecar-for`` can run."""

    instance: str
    service: str
    declared: bool
    """Whether it was registered by something other than its own process."""
    namespaced: bool
    """Whether it last ran with ``-transparent``, ``-container`` or ``-netns``."""
    pid: str
    """The process that holds its configuration stream; empty if there is none."""
