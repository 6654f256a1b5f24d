"""What behaves differently from release 0.7.0 on."""

from __future__ import annotations

from collections.abc import Iterator

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected, Rule
from raftstate.model.proxy.sidecar import drains_after_deregistration
from raftstate.model.rows.catalog import KIND_TERMINATING_GATEWAY


def _nomad_gateways(inventory: Inventory) -> Iterator[Affected]:
    change = (
        "after Nomad deregisters it, it serves until it is stopped or DrainTimeout is over, instead of for -drain"
    )
    for row in inventory.instances:
        if row.service.kind == KIND_TERMINATING_GATEWAY and drains_after_deregistration(row.service.id):
            yield Affected("service", row.service.service, change, "upgrade its agent before the gateway")


def _copied_policies(inventory: Inventory) -> Iterator[Affected]:
    for row in inventory.traffic.get("DifferingSettings", ()):
        if row["Setting"] != "acl_enabled":
            change = f"it keeps {row['Setting']} = {row['Value']}, unlike a server, until it follows the cluster"
            yield Affected("node", row["Node"], change, "see docs/tasks/rolling-upgrade.md")


RULES: tuple[Rule, ...] = (
    _copied_policies,
    _nomad_gateways,
)

NOTES = (
    "Upstreams without a load balancing policy avoid failing and slow instances, and Envoy uses round robin for "
    "them. Set least_request to keep the former policy.",
    "A transaction that mixes get-tree with other operations, or comes through an older agent, is rejected if it "
    "reads more than 10,000 keys or 40 MB. Read such a tree on its own.",
    "An Envoy needs a restart with a new bootstrap before `lictor drain` can count its calls, and before its TCP "
    "connections survive changes of routes and access logs.",
)
