"""``lictor services export``, and the lists of the services that are exported to and imported from peers."""

from typing import Any

from cli.api.changes import JSON_FLAG, reporting
from cli.api.client import API_FLAGS, READ_FLAGS, Api
from cli.api.enforcement import CONFIRM_FLAG, confirm
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo
from cli.terminal.rows import Columns, or_dash, print_rows
from node.api.desired_state.narrowing import of_services
from raftstate.model.rows.peering import ROUTING_FIELD
lazy from node.api.client.results import ExportedServiceRow, ImportedServiceRow

ATTEMPTS = 5
_NAME = Flag("name", "the service, or * for all", "NAME", required=True)

commands = Commands()


def _peers(args: Args) -> list[str]:
    peers = [item.strip() for text in args.texts("consumer-peers") for item in text.split(",")]
    if not all(peers):
        raise UsageError("-consumer-peers has an empty name: separate the peers with single commas")
    return peers


def _set_consumers(api: Api, service: str, add: list[str], remove: list[str] | None) -> bool:
    """Change a service's consumers with a check-and-set; return whether any changed. ``remove``: None for all."""
    for _ in range(ATTEMPTS):
        entry = api.config.entry("exported-services", "default").find() or {}
        exports: list[dict[str, Any]] = entry.get("Services") or []
        own = [item for item in exports if item["Name"].lower() == service.lower()]
        old = list(dict.fromkeys(consumer["Peer"] for item in own for consumer in item["Consumers"]))
        new = [peer for peer in dict.fromkeys((*old, *add)) if remove is not None and peer not in remove]
        if new == old:
            return False
        # Each peer keeps its setting, and a new one gets that of the others.
        routed = {consumer["Peer"] for item in own if item.get(ROUTING_FIELD) for consumer in item["Consumers"]}
        routed |= set(new).difference(old) if routed else set()
        entry["Services"] = [item for item in exports if item not in own]
        for fields in ({}, {ROUTING_FIELD: True}):
            if consumers := [{"Peer": peer} for peer in new if (peer in routed) == bool(fields)]:
                position = exports.index(own[0]) if own else len(exports)
                entry["Services"].insert(position, {"Name": service, "Consumers": consumers, **fields})
        entry |= {"Kind": "exported-services", "Name": "default"}
        if api.config.put(entry, {"cas": str(entry.get("ModifyIndex", 0))}):
            return True
    raise CliError("the exported-services entry keeps being changed concurrently: try again")


@commands.add(
    "services export",
    _NAME,
    Flag("consumer-peers", "the peers that may use it, separated by commas", "PEERS", many=True, required=True),
    JSON_FLAG,
    *API_FLAGS,
    example="-name api -consumer-peers us",
)
def export(args: Args) -> None:
    """Export a service to peers, by adding it to the exported-services entry.

    The peers can then discover it. Calls through the mesh also need an intention that names the peer.
    """
    name = args.text("name")
    peers = _peers(args)
    with reporting(args) as report:
        report.is_changed = _set_consumers(Api.of(args), name, peers, [])
        echo(f'Successfully exported service "{name}" to cluster peers "{",".join(peers)}"')


@commands.add(
    "services unexport",
    _NAME,
    Flag("consumer-peers", "the peers that lose access, separated by commas (default: all)", "PEERS", many=True),
    CONFIRM_FLAG,
    JSON_FLAG,
    *API_FLAGS,
    example="-name api -consumer-peers us",
)
def unexport(args: Args) -> None:
    """Stop exporting a service, by removing it from the exported-services entry."""
    api = Api.of(args)
    name = args.text("name")
    with reporting(args) as report:
        report.is_changed = _unexport(api, name, _peers(args))
    confirm(args, api, of_services(name))


def _unexport(api: Api, name: str, peers: list[str]) -> bool:
    has_changed = _set_consumers(api, name, [], peers or None)
    rows = (row for row in api.peerings.exported_services().rows() if row["Service"].lower() == name.lower())
    consumers = sorted(peer for row in rows for peer in row["Consumers"]["Peers"])
    if left := [peer for peer in consumers if not peers or peer in peers]:
        raise CliError(
            f"{name} is still exported to {', '.join(left)} by the wildcard *. Export the other services by name, "
            "then run: lictor services unexport -name '*'"
        )
    subject = f": {name}"
    if consumers:
        subject = f" to {', '.join(peers)}: {name} (still exported to {', '.join(consumers)})"
    echo(f"Service no longer exported{subject}" if has_changed else f"Service was not exported{subject}")
    return has_changed


@commands.add("services exported-services", *READ_FLAGS, example="-json")
def exported_services(args: Args) -> None:
    """List the services that are exported to peers."""
    columns: Columns[ExportedServiceRow] = {
        "Service": lambda row: row["Service"],
        "Consumer Peers": lambda row: ", ".join(row["Consumers"]["Peers"]),
    }
    print_rows(args, Api.of(args).peerings.exported_services().rows(), columns, empty="No exported services found")


@commands.add("services imported-services", *READ_FLAGS, example="-json")
def imported_services(args: Args) -> None:
    """List the services that peers export to this cluster."""
    columns: Columns[ImportedServiceRow] = {
        "Service": lambda row: row["Service"],
        "Source Peer": lambda row: or_dash(row.get("SourcePeer")),
    }
    print_rows(args, Api.of(args).peerings.imported_services().rows(), columns, empty="No imported services found")
