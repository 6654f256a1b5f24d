"""The shared proxy's resolved settings, and which sidecars they select.

``-all`` skips a sidecar that ``-exclude`` names, that registered itself, that last ran in a namespace of its own, or
that has a token file ``instance/ID``, which ``lictor services add`` writes for a separate sidecar. A list of
``-sidecar-for`` skips none of those.
"""

from collections.abc import Callable
from dataclasses import dataclass

from node.api.client.client import ApiClient
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.shared.tokens import TokenSource
from raftstate.model.proxy.local_sidecars import LocalSidecar


@dataclass(frozen=True)
class SharedSettings:
    """How to run a shared proxy."""

    tokens: TokenSource
    plan_of: Callable[[str, ApiClient], SidecarPlan]
    """Reads an instance's registration from the agent. It blocks, and raises UserFacingError."""
    instances: frozenset[str]
    """The instances that ``-sidecar-for`` names; empty for all."""
    excluded: frozenset[str]
    """Service names and instance IDs."""
    metrics_address: tuple[str, int] | None
    reopens_log: bool
    """Whether SIGHUP reopens an access log, instead of stopping the process."""
    wait_s: float
    """How long to wait for the agent at startup."""

    def selects(self, sidecar: LocalSidecar) -> bool:
        """Whether the flags select a sidecar. ``-all`` omits those that their own process has registered."""
        if self.instances:
            return sidecar.instance in self.instances
        return sidecar.declared and not self.excluded & {sidecar.instance, sidecar.service}

    def reason_to_leave(self, sidecar: LocalSidecar) -> str:
        """Return why a selected sidecar belongs to another process, even if that is not running; or else nothing."""
        if self.instances:
            return ""
        if sidecar.namespaced:
            return "its app has its own network namespace"
        file = self.tokens.instance_file(sidecar.instance)
        return f"{file} shows that it has its own sidecar" if file else ""
