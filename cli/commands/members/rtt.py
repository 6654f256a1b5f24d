"""``lictor rtt``: the round-trip time between two nodes, by their network coordinates."""

import math

from cli.api.client import QUERY_FLAGS, Api
from cli.errors import CliError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo
from cli.terminal.rows import PRINT_JSON, print_if_json
lazy from node.api.client.results import Coordinate

UNMEASURED = 1.5
"""The error value of a coordinate that has never been measured."""

commands = Commands()


def distance_s(first: Coordinate, second: Coordinate) -> float:
    """Return the round-trip time in seconds between two coordinates (Vivaldi, with heights and adjustments)."""
    distance = math.dist(first["Vec"], second["Vec"]) + float(first["Height"]) + float(second["Height"])
    adjusted = distance + float(first["Adjustment"]) + float(second["Adjustment"])
    return adjusted if adjusted > 0 else distance


def _print(args: Args, names: list[str], rtt_s: float, network: str) -> None:
    if not print_if_json(args, {"Nodes": names, "RTTMs": rtt_s * 1000}):
        echo(f"Estimated {names[0]} <-> {names[1]} rtt: {rtt_s * 1000:.3f} ms (using {network} coordinates)")


def _wan_rtt(args: Args, api: Api, names: list[str]) -> None:
    """Print the measured round-trip time between this datacenter and a server of another."""
    federation = api.catalog.wan_coordinates().fetch()
    own = api.agent.info().fetch()["Config"]
    names = [*names, f"{own['NodeName']}.{own['Datacenter']}"][:2]
    remote = [name for name in names if not name.lower().endswith(f".{own['Datacenter']}".lower())]
    if len(remote) != 1:
        raise CliError("with -wan, name exactly one server of another datacenter, as NODE.DATACENTER")
    for row in federation:
        for item in row["Coordinates"]:
            if f"{item['Node']}.{row['Datacenter']}".lower() == remote[0].lower():
                _print(args, names, item["Coord"]["Height"], "WAN")
                return
    raise CliError(f"{remote[0]} is not a reachable server. See: lictor members -wan")


@commands.add(
    "rtt",
    Flag("wan", "measure the round trip to a server of another datacenter (NODE.DATACENTER)", switch=True),
    PRINT_JSON,
    *QUERY_FLAGS,
    arguments="NODE [NODE]",
    example="web-1 db-1",
)
def rtt(args: Args) -> None:
    """Estimate the round-trip time between two nodes from their stored network coordinates.

    The second node defaults to the agent's own.
    """
    api = Api.of(args)
    if args.boolean("wan"):
        _wan_rtt(args, api, list(args.positional))
        return
    local_node = [] if len(args.positional) > 1 else [str(api.agent.info().fetch()["Config"]["NodeName"])]
    names = [*args.positional, *local_node]
    coordinates = {str(row["Node"]).lower(): row["Coord"] for row in api.catalog.coordinates().rows()}
    for name in names:
        if name.lower() not in coordinates:
            raise CliError(f"node {name} has no coordinate. See: lictor members")
        if coordinates[name.lower()]["Error"] >= UNMEASURED:
            raise CliError(
                f"the coordinate of {name} has never been measured: agents do not measure coordinates. Store one "
                "with PUT /v1/coordinate/update, or use ping"
            )
    first, second = (coordinates[name.lower()] for name in names)
    _print(args, names, distance_s(first, second), "LAN")
