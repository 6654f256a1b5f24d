"""The part of ``lictor intentions learn`` that covers connections which leave the mesh."""

from dataclasses import dataclass, field
from typing import Any

from cli.api.client import Api
from cli.errors import UsageError
from cli.terminal.output import name_list
from node.api.desired_state.rows import Row, entry_from_api
from node.observability.traffic.egress import (
    CHAIN_KINDS,
    EGRESS_KINDS,
    catalog_services,
    learned_egress,
    narrow_callers,
)
from node.observability.traffic.merge import time_text
from raftstate.model.rows.catalog import KIND_TERMINATING_GATEWAY
lazy from node.api.client.results import MeshSeen

DEFAULT_GATEWAY = "egress"


@dataclass
class EgressPlan:
    """The entries that route the observed connections through a gateway, and their calls as pairs of services."""

    rows: list[Row] = field(default_factory=list)
    stored: list[Row] = field(default_factory=list)
    pairs: list[dict[str, Any]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def plan_egress(api: Api, seen: MeshSeen, since: float, gateway: str, *, applies: bool) -> EgressPlan:
    """Return the plan for the connections in ``/v1/mesh/seen``. If it ``applies``, its gateway must be running."""
    recent = [
        row
        for row in seen.get("Egress", ())
        if row["Active"] or (row["Connections"] and row["LastConnection"] >= time_text(since))
    ]
    if not recent:
        return EgressPlan()
    stored = [entry_from_api(entry) for kind in EGRESS_KINDS for entry in api.config.entries(kind).rows()]
    sidecars = api.mesh.traffic().fetch()["Sidecars"]
    running = {row["Service"] for row in sidecars if row.get("Kind") == KIND_TERMINATING_GATEWAY and row["Ready"]}
    known = sorted(running | {row.name for row in stored if row.kind == KIND_TERMINATING_GATEWAY})
    name = gateway or next(iter(known), DEFAULT_GATEWAY)
    chains = [entry_from_api(entry) for kind in CHAIN_KINDS for entry in api.config.entries(kind).rows()]
    entries = {(row.kind, row.name): row.fields for row in (*stored, *chains)}
    narrow = narrow_callers(sidecars) & {row["Source"] for row in recent}
    ports = {
        service: {row["ServicePort"] for row in api.catalog.service(service).rows()}
        for service in catalog_services(recent)
    }
    taken = api.catalog.services().fetch()
    learned = learned_egress(recent, entries, taken, name, narrow if applies else (), ports, seen["Egress"])
    plan = EgressPlan([Row(*key, fields) for key, fields in learned.entries.items()], stored, learned.pairs)
    if narrow and (learned.unreadable or (learned.entries and not applies)):
        skipped = f"skipped {name_list(sorted(set(learned.unreadable)))}: " if applies else ""
        plan.notes.append(
            f"{skipped}the ACL tokens of {name_list(sorted(narrow))} need service:read on each new external service, "
            "or their calls to it are blocked; see docs/reference/egress.md#egress-control."
        )
    plan.notes += (
        f"{service} was not linked to a gateway, because {reason}; see docs/reference/egress.md#egress-control."
        for service, reason in learned.diverted.items()
    )
    if learned.skipped:
        skipped = name_list(learned.skipped)
        plan.notes.append(f"no entry can describe {skipped}; see docs/reference/egress.md#egress-control.")
    if (KIND_TERMINATING_GATEWAY, name) not in learned.entries:
        return plan
    if not gateway and len(known) > 1:
        raise UsageError(
            f"lictor intentions learn: choose the gateway for new external services with -gateway: {name_list(known)}"
        )
    if name not in running:
        start = (
            f"the terminating gateway {name} is not running; start it with: lictor gateway -kind terminating {name}"
        )
        if applies:  # the entries would route working connections to it
            kept = [pair for pair in plan.pairs if not any(row.name == pair["Destination"] for row in plan.rows)]
            return EgressPlan(pairs=kept, notes=[f"no external services were added, because {start}"])
        plan.notes.append(start)
    return plan
