"""``lictor top SERVICE``: the calls to one service by subset, instance and route.

An attempt counts under the service and subset that it went to, also after a failover. Its latency includes
connecting, the network and the whole response. A client that gives up is an error. A call without an instance, or
that a circuit breaker stops, is an error of the instance ``(none)``. A denial or a rate limit at the destination
counts under ``4xx/s``, and a denied call to a subset under ``(denied)``.

A route is the match of a ``service-router``, or else of a gateway's rule, such as ``GET /cart* [x-beta]``. Beyond 100
instances or routes, the rest are summed as ``(others)``. Proxies report instances and routes only while someone
watches the service, so the first result takes about four seconds.
"""

import time
from collections.abc import Iterator

lazy from rich.console import Group, RenderableType

from cli.api.client import Api
from cli.errors import CliError
from cli.terminal.output import Styled, echo, one_line, print_table
from cli.terminal.screen import live_table, plain_text
from raftstate.model.values.pod_identity import display_name, mesh_name, parse_account
lazy from node.api.client.results import Figures, ServiceBreakdown

POLL_S = 1.0
COLUMNS = ("Calls/s", "Errors/s", "4xx/s", "p50 ms", "p99 ms")


def service_named(api: Api, reference: str) -> str:
    """Return the service that an argument names. ``NAMESPACE/NAME`` is a Kubernetes Service, or else an account."""
    account = parse_account(reference)
    if account is None:
        return reference
    name = mesh_name(*account)
    return name if _has_instances(api, name) else account.identity


def _has_instances(api: Api, service: str) -> bool:
    return bool(api.health.proxies(service).fetch() or api.health.service(service).fetch())


def require_visible(api: Api, service: str) -> None:
    """Raise CliError if ACLs may be the reason why a service seems to have no instance or no sidecar."""
    if api.health.proxies(service).send().is_filtered or api.health.service(service).send().is_filtered:
        raise CliError(
            f"the token may hide the instances of {display_name(service)!r}. To see them, it needs service:read on "
            "the service and its sidecars, and node:read on their nodes"
        )


def breakdowns(api: Api, service: str) -> Iterator[ServiceBreakdown]:
    """Yield a service's current breakdown every second."""
    while True:
        yield api.mesh.breakdown(service).fetch()
        time.sleep(POLL_S)


def complete_breakdown(api: Api, service: str) -> ServiceBreakdown:
    """Wait until all proxies have reported. Raises CliError if the service has neither calls nor instances."""
    breakdown = next(item for item in breakdowns(api, service) if not item["Pending"])
    if not (breakdown["Subsets"] or "@" in service or _has_instances(api, service)):
        require_visible(api, service)
        raise CliError(f"{display_name(service)!r} has no instance and no calls. See: lictor top")
    return breakdown


def rate_cell(rate: float) -> str:
    """Format a rate of failures, in red unless it is 0."""
    return Styled(f"{rate:.1f}", "red") if rate else "0.0"


def latency_cell(latency_ms: float) -> str:
    """Format a latency with at least two significant digits, or a dash if it was not measured."""
    if not latency_ms:
        return "-"
    return f"{latency_ms:.2f}" if latency_ms < 2 else f"{latency_ms:.1f}"


def figure_cells(row: Figures) -> tuple[str, ...]:
    """Return a row's name, followed by the `COLUMNS`."""
    has_statuses = row["P99Ms"] and not row.get("TCPOnly")
    return (
        row["Name"] or "(none)",
        f"{row['CallsPerSecond']:.1f}",
        rate_cell(row["ErrorsPerSecond"]),
        f"{row['ClientErrorsPerSecond']:.1f}" if has_statuses or row["ClientErrorsPerSecond"] else "-",
        latency_cell(row["P50Ms"]),
        latency_cell(row["P99Ms"]),
    )


def _tables(breakdown: ServiceBreakdown) -> Iterator[tuple[str, list[Figures]]]:
    """Yield the heading and the rows of each table. The first one also serves as the total."""
    if breakdown["Subsets"]:
        yield "Subset", breakdown["Subsets"]
    for heading, rows in (("Route", breakdown["Routes"]), ("Instance", breakdown["Instances"])):
        if any(row["Name"] for row in rows):
            yield heading, rows


def _summary(service: str, breakdown: ServiceBreakdown) -> Iterator[str]:
    name = display_name(service)
    if breakdown["Pending"]:
        yield f"Waiting for the callers of {name} to report"
    elif breakdown["Subsets"]:
        yield f"Calls to {name} as its callers see them, including retries"
    else:
        yield f"No caller has counted a call to {name} in the last ten seconds."
        if name != service:
            yield "That is an account. For the calls to a Kubernetes Service, run: lictor top NAMESPACE/SERVICE"
    for caller in breakdown["Uncounted"]:
        yield f"Not counted: {display_name(caller['Service'])}, because {caller['Text']}"
    if breakdown["Silent"]:
        yield f"No report from the agents of: {', '.join(breakdown['Silent'])}"


def print_breakdown(service: str, breakdown: ServiceBreakdown) -> None:
    """Print the tables once."""
    for line in _summary(service, breakdown):
        echo(one_line(line))
    for heading, rows in _tables(breakdown):
        echo("")
        print_table((heading, *COLUMNS), map(figure_cells, rows))


def render_breakdown(service: str, breakdown: ServiceBreakdown) -> RenderableType:
    """Render the tables for a live view. Failing rows come first, in case the terminal cuts the others off."""
    parts: list[RenderableType] = [*map(plain_text, _summary(service, breakdown))]
    for heading, rows in _tables(breakdown):
        ordered = sorted(rows, key=lambda row: not row["ErrorsPerSecond"])
        parts += "", live_table((heading, *COLUMNS), map(figure_cells, ordered))
    return Group(*parts)
