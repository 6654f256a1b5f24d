"""``lictor operator callers``: who loads the servers."""

from cli.api.client import READ_FLAGS, Api
from cli.terminal.flags import Args, Commands, Flag, whole_number
from cli.terminal.output import note
from cli.terminal.rows import Columns, or_dash, print_if_json, print_rows
lazy from node.api.client.results import CallerLoad

_COLUMNS: Columns[CallerLoad] = {
    "Node": lambda row: or_dash(row["Node"]),
    "Token accessor": lambda row: or_dash(row["AccessorID"]),
    "Query": lambda row: or_dash(row["Query"]),
    "Served by": lambda row: or_dash(row["ServedBy"]),
    "Requests": lambda row: row["Requests"],
    "CPU": lambda row: f"{row['CPUSeconds']:.2f} s" if row["CPUSeconds"] else "-",
    "Sent": lambda row: f"{row['SentBytes'] / 1e6:.1f} MB",
    "Mean wait": lambda row: f"{1000 * row['WaitedSeconds'] / max(1, row['Requests']):.0f} ms",
    "Rejected": lambda row: row["Rejected"],
}

commands = Commands()


@commands.add(
    "operator callers",
    Flag(
        "limit", "number of callers to list, plus up to as many throttled ones (default 20)", "N", parse=whole_number
    ),
    *READ_FLAGS,
    example="-limit 5",
)
def callers(args: Args) -> None:
    """List the costliest callers of the servers and of this agent, in the last 5 to 10 minutes."""
    load = Api.of(args).operator.callers(args.number("limit", 20)).fetch()
    if print_if_json(args, load):
        return
    print_rows(args, load["Callers"], _COLUMNS, empty="There were no requests.")
    for server in load["Servers"]:
        if server["Error"]:
            note(f"The callers of {server['Node']} are missing: {server['Error']}")
