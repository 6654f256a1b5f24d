"""``lictor top``: live call, error and denial rates by service."""

import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

lazy from rich.console import Group, RenderableType
lazy from rich.text import Text

from cli.api.client import API_FLAGS, Api
from cli.commands.observe import breakdown
from cli.commands.observe.breakdown import figure_cells, latency_cell, rate_cell
from cli.commands.observe.overview import HIDDEN_SIDECARS, no_sidecars, unreported_nodes
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import Styled, echo, note, one_line, print_json, print_table
from cli.terminal.screen import live_table, plain_text, show_live
from node.observability.traffic.plaintext import permissive_services
from raftstate.model.rows.catalog import GATEWAYS
from raftstate.model.values.address import host_port
from raftstate.model.values.pod_identity import display_name, with_display_names
lazy from node.api.client.results import MeshTraffic, PlaintextCaller

if TYPE_CHECKING:
    from node.api.client.results import EgressRow, Figures, PairTraffic

REPORT_WAIT_S = 3.0
"""How long to wait for fresh reports. Sidecars report every 2 s while traffic is being watched."""
WAIT_S = 5.0
COLUMNS = ("Service", "Sidecars", "Callers", "Calls/s", "Errors/s", "Rejected/s", "p50 ms", "p99 ms", "Open")
KUBERNETES_COLUMNS = ("Kubernetes Service", *breakdown.COLUMNS)
PLAINTEXT_HEADING = "Plaintext callers (permissive mTLS)"

commands = Commands()


@dataclass(frozen=True)
class View:
    """The data for one screen."""

    leader: str
    services: list[dict[str, Any]]
    denied: list[PairTraffic]
    """Source and destination pairs that were denied, or would have been without audit mode; most recent first."""
    unreported: list[str]
    """The nodes whose agents sent no recent report."""
    egress: Sequence[EgressRow] = ()
    """The connections that leave the mesh, most recent first."""
    permissive: Sequence[dict[str, Any]] = ()
    """The services with permissive mTLS, and their plaintext callers."""
    is_filtered: bool = False
    """Whether ACLs may have removed sidecars or calls."""
    kubernetes_services: Sequence[Figures] = ()
    """The calls to Kubernetes Services, which ``services`` has by the identities of their pods."""


def build_view(traffic: MeshTraffic, leader: str) -> View:
    """Build a view from a ``/v1/mesh/traffic`` response: services with problems first, then the busiest."""
    by_service: dict[str, dict[str, Any]] = {}

    def row(service: str) -> dict[str, Any]:
        measurements = dict.fromkeys(
            ("CallsPerSecond", "ErrorsPerSecond", "RefusalsPerSecond", "P50Ms", "P99Ms"), 0.0
        )
        counts = dict.fromkeys(("Sidecars", "Ready", "Callers", "Active"), 0)
        return by_service.setdefault(service, {"Service": service, "Kind": "", **counts, **measurements})

    for sidecar in traffic["Sidecars"]:
        service = row(sidecar["Service"])
        service["Kind"] = sidecar.get("Kind", "")
        service["Sidecars"] += 1
        service["Ready"] += bool(sidecar["Ready"])
        if relay := (sidecar.get("Observations") or {}).get("Relay"):  # a mesh gateway sees only connections
            service["Active"] += relay["Connections"]
        if relay or sidecar.get("ReportsCalls") is False:
            service["ReportsCalls"] = False
    callers: dict[str, set[str]] = {}
    for receiver, pair in _receivers(traffic):
        service = row(receiver)
        if service["Kind"] not in GATEWAYS:
            callers.setdefault(receiver, set()).add(pair["Source"])
            service["Callers"] = len(callers[receiver])
        for name in ("CallsPerSecond", "ErrorsPerSecond", "RefusalsPerSecond", "Active"):
            service[name] = round(service[name] + pair[name], 3)
        for quantile in ("P50Ms", "P99Ms"):
            service[quantile] = max(service[quantile], pair[quantile])
        service["TCPOnly"] = service.get("TCPOnly", True) and pair.get("Protocol") == "tcp"
    for merged in traffic.get("Latencies", ()):
        if merged["Service"] in by_service:
            by_service[merged["Service"]].update(merged)
    denied = sorted((pair for pair in traffic["Pairs"] if last_denial(pair)), key=last_denial, reverse=True)
    services = sorted(
        by_service.values(), key=lambda item: (not has_problems(item), -item["CallsPerSecond"], item["Service"])
    )
    egress = sorted(traffic.get("Egress", ()), key=_last_egress, reverse=True)
    return View(
        leader,
        services,
        denied,
        unreported_nodes(traffic),
        egress,
        permissive_services(traffic),
        kubernetes_services=traffic.get("KubernetesServices", ()),
    )


def _last_egress(row: EgressRow) -> str:
    return max(str(row["LastConnection"]), str(row["LastBlocked"]))


def egress_line(row: EgressRow) -> str:
    """Return the line for a service's connections to one destination outside the mesh."""
    destination = (host_port(row["Host"], row["Port"]) if row["Port"] else row["Host"]) or "other destinations"
    counts = {
        "passed through": row["Connections"],
        "failed": row["Failed"],
        "open": row["Active"],
        "blocked": row["Blocked"],
    }
    summary = ", ".join(f"{count} {label}" for label, count in counts.items() if count)
    reason = f": {row['BlockedText']}" if row["LastBlocked"] > row["LastConnection"] else ""
    return one_line(f"{_last_egress(row)[11:19]}  {row['Source']} => {destination}  {summary}{reason}")


def _receivers(traffic: MeshTraffic) -> Iterator[tuple[str, PairTraffic]]:
    """Yield (service, pair) for each service that receives a pair's calls: the destination and any gateway."""
    ingress = {sidecar["Service"] for sidecar in traffic["Sidecars"] if sidecar.get("Kind") in GATEWAYS}
    terminating: dict[str, set[str]] = {}
    for sidecar in traffic["Sidecars"]:
        for external in sidecar.get("Outside", ()):
            terminating.setdefault(external["Service"], set()).add(sidecar["Service"])
    for pair in traffic["Pairs"]:
        for name in {pair["Destination"], *terminating.get(pair["Destination"], ()), *ingress & {pair["Source"]}}:
            yield name, pair


def has_problems(service: dict[str, Any]) -> bool:
    """Whether a service has a sidecar that is not ready, or calls to it fail or are rejected."""
    return bool(service["Ready"] < service["Sidecars"] or service["ErrorsPerSecond"] or service["RefusalsPerSecond"])


def last_denial(pair: PairTraffic) -> str:
    """Return when intentions last denied a pair's call, including denials that audit mode let through."""
    return max(str(pair["LastRefusal"]), str(pair["LastAudited"]))


def cells(service: dict[str, Any]) -> tuple[object, ...]:
    """Return a service's table row; :data:`COLUMNS` lists the columns."""
    is_remote = "@" in service["Service"] and not service["Sidecars"]
    sidecars = "-" if is_remote else f"{service['Ready']}/{service['Sidecars']}"
    errors = service["ErrorsPerSecond"]
    is_measured = (service["P99Ms"] and not service.get("TCPOnly")) or not service["CallsPerSecond"]
    is_reported = service["CallsPerSecond"] or service.get("ReportsCalls", True)
    return (
        display_name(service["Service"]),
        Styled(sidecars, "yellow") if service["Ready"] < service["Sidecars"] else sidecars,
        service["Callers"],
        f"{service['CallsPerSecond']:.1f}" if is_reported else "-",
        rate_cell(errors) if errors or (is_measured and is_reported) else "-",
        rate_cell(service["RefusalsPerSecond"]),
        latency_cell(service["P50Ms"]),
        latency_cell(service["P99Ms"]),
        service["Active"],
    )


def _is_undelivered(pair: PairTraffic) -> bool:
    return bool(pair["LastRefusal"] >= pair["LastAudited"] and pair["RefusedBy"]["Reason"] == "unavailable")


def denial_sections(pairs: Iterable[PairTraffic]) -> dict[str, list[str]]:
    """Return the lines for rejected pairs by heading: those that policy denied, and those without a route."""
    sections: dict[str, list[str]] = {}
    for pair in sorted(pairs, key=_is_undelivered):
        sections.setdefault("Reached no instance" if _is_undelivered(pair) else "Denied", []).append(
            with_display_names(denial_line(pair))
        )
    return sections


def denial_line(pair: PairTraffic) -> str:
    """Return the line for a denied pair."""
    audited = pair["LastAudited"] > pair["LastRefusal"]
    count, cause = (pair["Audited"], pair["AuditedBy"]) if audited else (pair["Refusals"], pair["RefusedBy"])
    plural = "" if count == 1 else "s"
    if audited:
        outcome = f"Allowed only by audit mode {count} time{plural}"
    elif _is_undelivered(pair):
        outcome = f"Failed {count} time{plural}"
    else:
        outcome = f"Denied {count} attempt{plural}"  # a TCP call tries several instances, and each one counts it
    is_unnamed = "@" in pair["Source"] and pair["Source"] not in cause["Text"]  # intentions name no datacenter
    caller = f" (caller: {pair['Source']})" if is_unnamed else ""
    return one_line(f"{last_denial(pair)[11:19]}  {cause['Text']} {outcome}{caller}.")


def plaintext_lines(permissive: Iterable[dict[str, Any]]) -> Iterator[str]:
    """Yield a line for each plaintext caller of a permissive service."""
    for row in permissive:
        callers: list[PlaintextCaller] = row["Callers"]
        for caller in callers:
            count = caller["Connections"]
            last = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(caller["LastSeen"]))
            counts = f"{count} connection{'' if count == 1 else 's'}, {caller['Active']} open"
            yield one_line(f"{caller['Address']} -> {row['Service']}: {counts}, last seen {last}")
        if not row["Callers"]:
            yield one_line(f"{row['Service']}: none seen")
        yield from map(one_line, row["Notes"])


@commands.add(
    "top",
    Flag("once", "print once and exit (the default if stdout is not a terminal)", switch=True),
    Flag("json", "print once, as JSON", switch=True),
    *API_FLAGS,
    arguments="[SERVICE]",
    example="-once",
)
def top(args: Args) -> None:
    """Show live call, error and denial rates by service, until Ctrl-C.

    With a service, show its calls by subset, route and instance, as its callers and gateways count them.

    Figures cover the last ten seconds. A dash means not measured: errors are known only for HTTP and gRPC. For TCP,
    the latency is the time from a client's last byte to the first byte back.
    """
    api = Api.of(args)
    is_live = has_terminal() and not (args.boolean("json") or args.boolean("once"))
    if args.positional:
        _show_service(api, args.positional[0], is_live=is_live, as_json=args.boolean("json"))
    elif is_live:
        show_live(lambda: _views(api, WAIT_S), render)
    else:
        views = _views(api, REPORT_WAIT_S)
        next(views)  # may be stale: sidecars report less often while nobody is watching
        view = next(views)
        if args.boolean("json"):
            print_json({
                "Leader": view.leader, "Services": view.services, "Refused": view.denied, "Silent": view.unreported,
                "Egress": view.egress,
                "Permissive": view.permissive,
                "KubernetesServices": view.kubernetes_services,
            })  # fmt: skip
        else:
            _print(view)
        if view.is_filtered:
            note(HIDDEN_SIDECARS)


def _show_service(api: Api, reference: str, *, is_live: bool, as_json: bool) -> None:
    service = breakdown.service_named(api, reference)
    if is_live:
        show_live(
            lambda: breakdown.breakdowns(api, service), lambda view, _: breakdown.render_breakdown(service, view)
        )
    elif as_json:
        print_json(breakdown.complete_breakdown(api, service))
    else:
        breakdown.print_breakdown(service, breakdown.complete_breakdown(api, service))


def has_terminal() -> bool:
    """Whether stdout is a terminal."""
    return sys.stdout.isatty()


def _views(api: Api, wait_s: float) -> Iterator[View]:
    """Yield the current view, then a new one after each change or after ``wait_s``."""
    index = "0"
    while True:
        blocking_params = {"index": index, "wait": f"{wait_s:.0f}s"} if index != "0" else {}
        response = api.mesh.traffic().send(blocking_params, takes_s=wait_s if blocking_params else 0.0)
        index = response.headers.get("X-Consul-Index", "0")
        yield replace(build_view(response.json(), _leader(api)), is_filtered=response.is_filtered)


def _leader(api: Api) -> str:
    """Return the leader's node name, or its address if the token may not read nodes."""
    address = str(api.raft.leader().fetch())
    for row in api.catalog.service("consul").fetch() if address else ():
        if address == host_port(row["Address"], row["ServicePort"]):
            return str(row["Node"])
    return address


def _print(view: View) -> None:
    echo(f"Leader: {view.leader or '(none)'}")
    if view.services:
        print_table(COLUMNS, map(cells, view.services))
    else:
        echo(no_sidecars(is_partial=view.is_filtered or bool(view.unreported)))
    if view.kubernetes_services:
        echo("")
        print_table(KUBERNETES_COLUMNS, map(figure_cells, view.kubernetes_services))
    for heading, lines in denial_sections(view.denied).items():
        echo(f"\n{heading}:")
        for line in lines:
            echo(f"  {line}")
    if view.egress:
        echo("\nLeaving the mesh:")
        for row in view.egress:
            echo(f"  {egress_line(row)}")
    if view.permissive:
        echo(f"\n{PLAINTEXT_HEADING}:")
        for line in plaintext_lines(view.permissive):
            echo(f"  {line}")
    if view.unreported:
        echo(f"\nNo report from the agents of: {', '.join(view.unreported)}")


def render(view: View, height: int) -> RenderableType:
    """Render a view to fit a terminal of the given height."""
    denied = denial_sections(view.denied[: max(1, height // 4)])
    egress = view.egress[: max(1, height // 5)]
    plaintext = list(plaintext_lines(view.permissive))[: max(1, height // 5)]
    worst_first = sorted(view.kubernetes_services, key=lambda row: (-row["ErrorsPerSecond"], -row["CallsPerSecond"]))
    kubernetes = worst_first[: max(1, height // 4)]
    sections = (*denied.values(), egress, plaintext, kubernetes)
    visible_rows = max(1, height - 6 - sum(len(rows) + 2 for rows in sections if rows))
    table = live_table(COLUMNS, map(cells, view.services[:visible_rows]))
    hidden = view.services[visible_rows:]
    total = sum(item["CallsPerSecond"] for item in view.services if not item["Kind"])
    lines: list[RenderableType] = [
        plain_text(f"Leader: {view.leader or '(none)'}   {len(view.services)} services   {total:.1f} calls/s"),
        *_no_wrap([plain_text(Styled(HIDDEN_SIDECARS, "yellow") if view.is_filtered else "")]),
        table,
    ]
    if hidden:
        unhealthy = sum(map(has_problems, hidden))
        lines.append(
            Text(f"… and {len(hidden)} more" + (f", {unhealthy} of them with problems" if unhealthy else ""))
        )
    if kubernetes:
        lines += [Text(), live_table(KUBERNETES_COLUMNS, map(figure_cells, kubernetes))]
    for heading, rows in denied.items():
        lines += [Text(), Text(heading, style="bold"), *_no_wrap(map(plain_text, rows))]
    if egress:
        lines += [
            Text(),
            Text("Leaving the mesh", style="bold"),
            *_no_wrap(plain_text(egress_line(row)) for row in egress),
        ]
    if plaintext:
        lines += [Text(), Text(PLAINTEXT_HEADING, style="bold"), *_no_wrap(map(plain_text, plaintext))]
    if view.unreported:
        lines += [Text(), plain_text(Styled(f"No report from the agents of: {', '.join(view.unreported)}", "yellow"))]
    return Group(*lines)


def _no_wrap(texts: Iterable[Any]) -> list[Any]:
    lines = list(texts)
    for item in lines:
        item.no_wrap = True
        item.overflow = "ellipsis"
    return lines
