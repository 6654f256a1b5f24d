"""``lictor peering``: peerings with other clusters."""

from typing import Any

from cli.api.client import API_FLAGS, READ_FLAGS, Api
from cli.api.enforcement import CONFIRM_FLAG, confirm
from cli.api.undo_hint import undoable
from cli.errors import CliError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.input.files import resolve_text_argument
from cli.terminal.output import Styled, echo, make_stdout_private, note, one_line
from cli.terminal.rows import Columns, print_if_json, print_rows
from node.api.desired_state.narrowing import LINKED_TRUST
lazy from node.api.client.results import PeeringRow

_NAME = Flag("name", "this cluster's name for the peer", "NAME", required=True)
_META = Flag("meta", "metadata of the peering; may be repeated", "KEY=VALUE", many=True)
_JSON = Flag("json", "print JSON", switch=True)
_COLOURS = {"ACTIVE": "green", "FAILING": "red", "TERMINATED": "red"}

commands = Commands()


def styled_state(state: str) -> Styled:
    """Return a peering's state in its color."""
    return Styled(state, _COLOURS.get(state, "yellow"))


@commands.add(
    "peering generate-token",
    _NAME,
    Flag(
        "server-external-addresses",
        "addresses that the peer dials instead of the servers', such as a load balancer's; separated by commas",
        "HOST:PORT",
        many=True,
    ),
    Flag("ttl", "how long the token is valid, up to 720h (default 24h)", "TIME"),
    _META,
    _JSON,
    *API_FLAGS,
    example="-name us > peering.token",
)
def generate_token(args: Args) -> None:
    """Generate a token with which another cluster can peer with this one.

    The token works once, and replaces any earlier token for the same name. The other cluster opens all connections,
    so generate the token in the cluster whose servers can be reached.
    """
    addresses = [item.strip() for text in args.texts("server-external-addresses") for item in text.split(",")]
    body: dict[str, Any] = {"PeerName": args.text("name"), "Meta": args.pairs("meta")}
    body |= {"ServerExternalAddresses": list(filter(None, addresses)), "TTL": args.text("ttl", "24h")}
    token = Api.of(args).peerings.generate_token(body)
    make_stdout_private()
    if not print_if_json(args, token):
        echo(token["PeeringToken"])
        note(f"Valid once, until {token['ExpirationTime']}. Save it to a file in the other cluster, then run there:")
        note("  lictor peering establish -name NAME -peering-token @FILE")


@commands.add(
    "peering establish",
    _NAME,
    Flag(
        "peering-token", "the other cluster's token; @FILE reads a file, and - standard input", "TOKEN", required=True
    ),
    _META,
    *API_FLAGS,
    example="-name eu -peering-token @peering.token",
)
def establish(args: Args) -> None:
    """Peer with the cluster that generated a token."""
    name = args.text("name")
    token = resolve_text_argument(args.text("peering-token"))
    api = Api.of(args.with_defaults({"wait": 30.0}))  # the servers try each of the other cluster's addresses
    api.peerings.establish(name, token, args.pairs("meta"))
    echo(f"Successfully established peering connection with {name}")


def _imported(row: PeeringRow) -> list[str]:
    return row["StreamStatus"]["ImportedServices"] or []


def _exported(row: PeeringRow) -> list[str]:
    return row["StreamStatus"]["ExportedServices"] or []


def _meta(row: PeeringRow) -> list[str]:
    return [f"{key}={value}" for key, value in sorted((row["Meta"] or {}).items())]


@commands.add("peering list", *READ_FLAGS, example="-json")
def list_all(args: Args) -> None:
    """List the peerings."""
    columns: Columns[PeeringRow] = {
        "Name": lambda row: row["Name"],
        "State": lambda row: styled_state(row["State"]),
        "Imported Svcs": lambda row: len(_imported(row)),
        "Exported Svcs": lambda row: len(_exported(row)),
        "Meta": lambda row: ",".join(_meta(row)) or "-",
    }
    print_rows(args, Api.of(args).peerings.all().rows(), columns, empty="There are no peering connections.")


def _require_peering(api: Api, name: str) -> PeeringRow:
    row = api.peerings.by_name(name).find()
    if row is None:
        raise CliError(f"No peering with name {name!r} found. See: lictor peering list")
    return row


@commands.add("peering read", _NAME, *READ_FLAGS, example="-name eu")
def read(args: Args) -> None:
    """Show a peering, and the state of its link."""
    row = _require_peering(Api.of(args), args.text("name"))
    if print_if_json(args, row):
        return
    link = row["StreamStatus"]
    fields = {
        "Name": row["Name"],
        "ID": row["ID"],
        "State": row["State"],
        "Meta": ", ".join(_meta(row)),
        "Peer ID": row["PeerID"],
        "Peer Datacenter": row["Remote"]["Datacenter"],
        "Peer Trust Domain": row["Remote"]["TrustDomain"],
        "Peer Server Name": row["PeerServerName"],
        "Peer CA Pems": len(row["PeerCAPems"] or ()),
        "Peer Server Addresses": ", ".join(row["PeerServerAddresses"] or ()),
        "Imported Services": len(_imported(row)),
        "Exported Services": len(_exported(row)),
        "Round-Trip Time": f"{link['RTTMs']:.1f}ms" if link["RTTMs"] else "",
        "Last Heartbeat": link["LastHeartbeat"],
        "Last Send": link["LastSend"],
        "Last Receive": link["LastReceive"],
        "Last Error": link["LastError"],
        "Create Index": row["CreateIndex"],
        "Modify Index": row["ModifyIndex"],
    }
    for name, value in fields.items():
        echo(f"{name + ':':<23}{'-' if value in (None, '') else one_line(value)}")
    for copy in link.get("Copies") or ():
        server = one_line(copy["Server"])
        cluster = one_line(copy["ClusterID"])
        steps = "generate a token in the copy, and establish the peering here"
        if not row["PeerServerAddresses"]:
            steps = "generate a token here, and establish the peering in the copy"
        echo(f"{'Ignored Copy:':<23}server {server}, cluster {cluster}. To switch to it, {steps}.")


@commands.add("peering exported-services", _NAME, *READ_FLAGS, example="-name us")
def exported_services(args: Args) -> None:
    """List the services that are exported to a peer."""
    names = _exported(_require_peering(Api.of(args), args.text("name")))
    if not print_if_json(args, names):
        for name in names:
            echo(one_line(name))


@commands.add("peering delete", _NAME, CONFIRM_FLAG, *API_FLAGS, example="-name eu")
def delete(args: Args) -> None:
    """Delete a peering.

    The peer can no longer discover or call this cluster's services, even if it cannot be told now. Its side of the
    peering becomes TERMINATED.
    """
    api = Api.of(args)
    name = args.text("name")
    if api.peerings.by_name(name).find() is None:
        note(f"Note: there is no peering named {name!r}. See: lictor peering list")
    with undoable(args, api) as writer:
        writer.peerings.delete(name)
    echo(f"Successfully submitted peering connection, {name}, for deletion")
    confirm(args, api, LINKED_TRUST)
