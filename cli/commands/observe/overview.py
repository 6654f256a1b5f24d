"""The mesh summary that ``lictor status`` prints below the leader: counts, then problems, worst first."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, cast

from cli.api.client import Api
from cli.commands.mesh.peering import styled_state
from cli.errors import UserFacingError
from cli.terminal.output import Styled, echo, name_list, note, one_line, print_table
from node.api.client.response import Response
from node.api.client.subject import Read
from node.observability.diagnosis.findings import FailingCalls, is_cluster_cause
from raftstate.model.values.pod_identity import display_name

if TYPE_CHECKING:
    from node.api.client import results
    from node.api.client.results import DatacenterRow, MeshStatus, MeshTraffic, PeeringSummary, Problem

    class Status(MeshStatus, total=False):
        """The mesh's status, or the error of reading it."""

        Error: str


PROBLEMS_MAX = 8
"""How many problems are printed. Those of the cluster and its links are all printed, and so are this many problems
with failing calls."""
CALLS_MAX = 4
"""How many of a problem's failing calls are printed."""
WARNING_LEVEL = 3
"""The severity level of warnings."""
COLOURS = ("red", "red", "yellow", "yellow")
"""Indexed by a problem's severity level."""
DIAGNOSIS_S = 20.0
"""Extra time for a diagnosis of the whole mesh. Each of its stages may wait for a node that is paused or cut off."""
REMOTE_DIAGNOSIS_S = 30.0
"""Extra time for a diagnosis of another datacenter, which takes about 20 round trips to it."""
HIDDEN_SIDECARS = (
    "ACLs may hide sidecars and calls: to see them, pass a token with service:read and node:read "
    "(-token-file FILE, or LICTOR_HTTP_TOKEN)"
)
RESTRICTED = "Not everything was checked, because the token lacks operator:read or acl:read."


def get_diagnosis[T](api: Api, read: Read[T], takes_s: float = 0.0) -> Response[T]:
    """Read an endpoint that diagnoses the mesh, with a longer timeout if ``-datacenter`` is set."""
    return read.send(takes_s=max(takes_s, REMOTE_DIAGNOSIS_S if api.datacenter else 0.0))


def unreported_nodes(traffic: MeshTraffic) -> list[str]:
    """Return the nodes whose sidecars and calls are missing from the traffic, or out of date."""
    return sorted((*traffic.get("Silent", ()), *traffic.get("Late", ())))


def note_traffic_gaps(response: Response[MeshTraffic]) -> None:
    """Tell the user why sidecars and calls may be missing."""
    if nodes := unreported_nodes(response.json()):
        note(f"No report from the agents of: {one_line(name_list(nodes))}")
    if response.is_filtered:
        note(HIDDEN_SIDECARS)


def no_sidecars(*, is_partial: bool) -> str:
    """Return what can be said if the traffic has no sidecar."""
    return "No sidecar is visible." if is_partial else "No service has a sidecar yet. See: lictor connect -help"


def mesh_status(api: Api, *, objects: bool = False) -> Status:
    """Return the response of ``/v1/mesh/status``, or only ``Error`` if it is unavailable."""
    try:
        return cast("Status", get_diagnosis(api, api.mesh.status(fresh=True, objects=objects), DIAGNOSIS_S).json())
    except UserFacingError as error:
        return cast("Status", {"Error": str(error), "Healthy": False})


def status_lines(status: Status) -> Iterator[tuple[str, str]]:
    """Yield (line, colour) pairs for the result of `mesh_status`."""
    if "Error" in status:
        yield f"Cannot get the status of services and calls: {status['Error']}", "yellow"
        return
    if any((status["Servers"], status["Agents"], status["Services"], status["Sidecars"])):
        yield ", ".join(_counts(status)), ""
    else:  # every cluster has a server, so the catalog could not be read
        yield "The numbers of servers, client agents, services and sidecars are unknown.", ""
    yield from problem_lines(status["Troubles"])
    is_partial = any(map(status.get, ("UnverifiedCalls", "Restricted", "UnprobedNodes")))
    if status.get("Unverified"):
        yield f"The mesh is not verified: {status['Unverified']}.", "yellow"
    elif not status["Troubles"] and status["Healthy"] and is_partial:
        yield "No problem was found.", "green"
    elif not status["Troubles"]:
        yield (
            ("All is well.", "green")
            if status["Healthy"]
            else ("Some objects are not verified: lictor status -all", "yellow")
        )
    if status.get("Restricted") and not status.get("Unverified"):
        yield RESTRICTED, ""
    if nodes := status.get("UnprobedNodes"):
        yield f"There was no time to probe the applications and ports on: {one_line(name_list(nodes))}", ""
    if calls := status.get("UnverifiedCalls"):
        yield (
            f"Not verified: the calls from {one_line(', '.join(calls))}. Envoy does not report calls to other "
            "clusters; probe them with lictor why",
            "",
        )
    for text in status.get("Notes", ()):
        yield f"Note: {one_line(text)}", ""


def print_datacenters(rows: Sequence[DatacenterRow]) -> None:
    """Print the table of datacenters. The first is the one that the status is for."""
    print_table(("Datacenter", "Link", "RTT", "Servers", "Replication", "Lag"), list(map(_datacenter_cells, rows)))


def _datacenter_cells(row: DatacenterRow) -> tuple[str, ...]:
    link = row["Link"]
    replication = row["Replication"] or "unknown"
    if row["Primary"] not in ("", row["Name"]):
        replication += f" (primary: {row['Primary']})"
    return (
        row["Name"],
        link if link == "local" else Styled(link, "green" if link == "up" else "red"),
        "-" if row["RoundTripMs"] is None else f"{row['RoundTripMs']:.1f}ms",
        "-" if link == "local" else f"{row['ReachableServers']}/{row['Servers']}",
        replication,
        "-" if row["LagMs"] is None else f"{row['LagMs'] / 1000:.1f}s",
    )


def print_peerings(rows: Sequence[PeeringSummary]) -> None:
    """Print the table of peerings."""
    columns = ("Peer", "State", "RTT", "Imported", "Exported")
    print_table(columns, list(map(_peering_cells, rows)))


def _peering_cells(row: PeeringSummary) -> tuple[object, ...]:
    round_trip = "-" if row["RoundTripMs"] is None else f"{row['RoundTripMs']:.1f}ms"
    return row["Name"], styled_state(row["State"]), round_trip, len(row["Imported"]), len(row["Exported"])


def print_datacenter_note(api: Api) -> None:
    """If ``-datacenter`` was given, remind the user that the advised commands need it too."""
    if name := api.datacenter:
        echo(f"Note: this report is for {name}. Run the suggested commands against an agent there.")


def problem_lines(rows: Sequence[Problem]) -> Iterator[tuple[str, str]]:
    """Yield (line, colour) pairs for each problem and its fix."""
    others = 0
    with_failing_calls = 0
    omitted = 0
    for row in rows:
        if not is_cluster_cause(row["Cause"]):
            is_live = row["Level"] < WARNING_LEVEL and bool(row["FailingPerSecond"])
            others += 1
            with_failing_calls += is_live
            if (with_failing_calls if is_live else others) > PROBLEMS_MAX:
                omitted += 1
                continue
        label = "Warning: " if row["Level"] >= WARNING_LEVEL else ""
        yield f"- {label}{one_line(row['Text'])}", COLOURS[min(row["Level"], len(COLOURS) - 1)]
        if row["Remedy"]:
            yield f"  To fix it: {one_line(row['Remedy'])}", ""
        if calls := row.get("FailingCalls"):
            yield f"  Failing calls: {one_line(_calls_text(calls))}", ""
    if omitted:
        yield f"… and {omitted} more: lictor status -json, or lictor ui", ""


def _calls_text(rows: Sequence[results.FailingCalls]) -> str:
    texts = [
        FailingCalls(display_name(row["Source"]), display_name(row["Service"]), row["Port"], row["Hop"]).text
        for row in rows
    ]
    return "; ".join(texts if len(texts) <= CALLS_MAX else [*texts[:CALLS_MAX], "and more"])


def _counts(status: Status) -> Iterator[str]:
    for count, item in (
        (status["Servers"], "server"),
        (status["Agents"], "client agent"),
        (status["Services"], "service"),
        (status["Sidecars"], "sidecar"),
    ):
        yield f"{count} {item}{'' if count == 1 else 's'}"
    if external := status.get("ExternalNodes", 0):
        yield f"{external} external node{'' if external == 1 else 's'}"
