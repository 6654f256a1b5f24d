"""``lictor health``: the instances of a service, or all checks, with their status."""

from cli.api.client import READ_FLAGS, Api
from cli.commands.catalog.command import not_registered
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import Styled, print_table
from cli.terminal.rows import Columns, or_dash, print_if_json, print_rows
from raftstate.model.values.address import host_port
lazy from node.api.client.results import Check, HealthRow

_COLOURS = {"passing": "green", "warning": "yellow", "critical": "red"}
OUTPUT_CHARS = 60

commands = Commands()


@commands.add(
    "health",
    Flag("passing", "only instances whose checks all pass", switch=True),
    *READ_FLAGS,
    arguments="[SERVICE]",
    example="-passing web",
)
def show(args: Args) -> None:
    """Show the health of a service's instances, or all health checks."""
    api = Api.of(args)
    if not args.positional:
        columns: Columns[Check] = {
            "Node": lambda row: row["Node"],
            "Check": lambda row: row["CheckID"],
            "Service": lambda row: or_dash(row["ServiceName"]),
            "Status": lambda check: _coloured(check["Status"]),
            "Output": lambda check: _first_line(check["Output"]),
        }
        print_rows(args, api.health.checks().rows(), columns)
        return
    name = args.positional[0]
    entries = api.health.service(name, passing=args.boolean("passing")).rows()
    if print_if_json(args, entries):
        return
    instances = instance_rows(api, name, entries, passing=args.boolean("passing"))
    none_passing = f"No instance of {name!r} passes its checks. To list all instances: lictor health {name}"
    print_table(INSTANCE_COLUMNS, instances, empty=none_passing if args.boolean("passing") else not_registered(name))


INSTANCE_COLUMNS = ("ID", "Node", "Address", "Status", "Reason")


def instance_rows(
    api: Api, name: str, entries: list[HealthRow], *, passing: bool = False
) -> list[tuple[object, ...]]:
    """Return a table row (see :data:`INSTANCE_COLUMNS`) for each instance.

    An instance's health includes the health of its sidecar. With ``passing``, only instances whose checks all pass
    are included.
    """
    sidecars = {}
    if entries:
        for row in api.health.proxies(name).visible():
            proxy = row["Service"]["Proxy"]
            sidecars[row["Node"]["Node"], proxy.get("DestinationServiceID")] = row["Checks"]
    instances: list[tuple[object, ...]] = []
    for row in entries:
        checks = [*row["Checks"], *sidecars.get((row["Node"]["Node"], row["Service"]["ID"]), ())]
        status = _worst(checks)
        if passing and status != "passing":
            continue  # an instance is unreachable while its sidecar is down
        address = host_port(row["Service"]["Address"] or row["Node"]["Address"], row["Service"]["Port"])
        instances.append((row["Service"]["ID"], row["Node"]["Node"], address, _coloured(status), _reason(checks)))
    return instances


def _reason(checks: list[Check]) -> str:
    """Return the output of the worst check, which may belong to the instance's sidecar."""
    status = _worst(checks)
    failures = [check for check in checks if check["Status"] == status != "passing"]
    causes = [check for check in failures if "Connect Sidecar Aliasing" not in check["Name"]] or failures
    return f"{causes[0]['Name']}: {_first_line(causes[0]['Output'])}".rstrip(": ") if causes else ""


def _worst(checks: list[Check]) -> str:
    states = {check["Status"] for check in checks}
    return next((state for state in ("critical", "warning") if state in states), "passing")


def _coloured(status: str) -> str:
    return Styled(status, _COLOURS[status]) if status in _COLOURS else status


def _first_line(output: str) -> str:
    lines = output.strip().splitlines()
    return lines[0][:OUTPUT_CHARS] if lines else ""
