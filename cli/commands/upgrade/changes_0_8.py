"""What behaves differently from release 0.8.0 on."""

from __future__ import annotations

from collections.abc import Iterator

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected, Rule


def _active_canaries(inventory: Inventory) -> Iterator[Affected]:
    change = "its rollout tolerates twice the extra latency, counts all gRPC errors, and has no warm-up"
    for row in inventory.read(inventory.api.canaries.all()) or ():
        if row["State"] not in ("promoted", "rolled-back"):
            yield Affected("service", row["Service"], change, "let it end before you upgrade the servers")


RULES: tuple[Rule, ...] = (_active_canaries,)

NOTES = (
    "A token with service:write on any name could get the private key of another service on the same agent. This is "
    "fixed on each upgraded agent. If you distrust such a token's holder, see docs/tasks/rolling-upgrade.md.",
    "On Kubernetes, a new pod is rejected if a container that a later webhook adds declares one of the sidecar's "
    "ports, which only one of them can listen on.",
    "The gRPC status UNIMPLEMENTED now counts as an error, and RESOURCE_EXHAUSTED no longer ejects an instance. "
    "Check alerts on the errors of gRPC services.",
    "Upstreams without a load balancing policy take instances in turn, and no longer prefer an idle one or avoid one "
    "that responds with 4xx. Set weights for instances of different sizes, or least_request.",
)
