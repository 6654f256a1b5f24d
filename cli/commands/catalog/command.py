"""``lictor catalog``: nodes, services and instances of the whole cluster."""

from typing import cast

from cli.api.client import READ_FLAGS, Api
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.input.files import resolve_text_argument
from cli.terminal.output import echo, note, one_line, print_table
from cli.terminal.rows import Columns, or_dash, print_if_json, print_rows
lazy from node.api.client.results import CatalogServiceRow, ExternalCheck, ExternalNode, NodeRow

_META = Flag("node-meta", "only nodes with this metadata; may be repeated", "KEY=VALUE", many=True)
_FILTER = Flag("filter", "only rows that match this expression, such as 'Meta.rack == \"r1\"'", "EXPRESSION")
_NEAR = Flag("near", "sort by distance from this node; _agent means the local agent", "NODE")
PEER = Flag("peer", "list what this peer exports to the cluster", "NAME")

commands = Commands()


def filter_params(args: Args) -> list[tuple[str, str]]:
    """Return the query parameters that filter and sort a catalog list."""
    params = [("near", args.text("near"))] if args.text("near") else []
    params += [("node-meta", f"{key}:{value}") for key, value in args.pairs("node-meta").items()]
    params += [("peer", args.text("peer"))] if args.text("peer") else []
    if args.text("filter"):
        params.append(("filter", resolve_text_argument(args.text("filter"), if_empty="nothing is filtered")))
    return params


def _pairs(pairs: dict[str, str] | None) -> str:
    return ", ".join(f"{name}={value}" for name, value in sorted((pairs or {}).items()))


@commands.add(
    "catalog nodes",
    Flag("service", "only nodes that run this service", "NAME"),
    Flag("detailed", "show whole ids, tagged addresses and metadata", switch=True),
    _NEAR,
    _META,
    _FILTER,
    PEER,
    *READ_FLAGS,
    example="-detailed -node-meta zone=z1",
)
def nodes(args: Args) -> None:
    """List nodes."""
    api = Api.of(args)
    params = filter_params(args)
    if args.text("service"):
        rows = api.catalog.service(args.text("service"), params).rows()
        by_node = {row["Node"]: cast("NodeRow", {**row, "Meta": row["NodeMeta"]}) for row in rows}
        node_rows = list(by_node.values())
    else:
        node_rows = api.catalog.nodes(params).rows()
    if not node_rows and not args.boolean("json"):
        note("No nodes match the given query - try expanding your search.")
        return
    columns: Columns[NodeRow] = {
        "Node": lambda row: row["Node"],
        "ID": lambda row: (row["ID"] or "-")[:8],
        "Address": lambda row: or_dash(row["Address"]),
        "DC": lambda row: or_dash(row["Datacenter"]),
    }
    if args.boolean("detailed"):
        columns = {
            **columns,
            "ID": lambda row: or_dash(row["ID"]),
            "TaggedAddresses": lambda row: _pairs(row["TaggedAddresses"]),
            "Meta": lambda row: _pairs(row["Meta"]),
        }
    print_rows(args, node_rows, columns)


@commands.add(
    "catalog services",
    Flag("tags", "show tags", switch=True),
    Flag("node", "only services on this node", "NODE"),
    _META,
    _FILTER,
    PEER,
    *READ_FLAGS,
    example="-tags",
)
def services(args: Args) -> None:
    """List services."""
    api = Api.of(args)
    params = filter_params(args)
    if args.text("node"):
        node = api.catalog.node(args.text("node"), params).visible()
        tags_by_service: dict[str, list[str]] = {}
        for row in node["Services"].values() if node else ():
            tags_by_service.setdefault(row["Service"], []).extend(row["Tags"] or ())
    else:
        tags_by_service = api.catalog.services(params).rows()
    if print_if_json(args, tags_by_service):
        return
    if not (tags_by_service or api.has_hidden_results):
        note("No services match the given query - try expanding your search.")
    for name, tags in sorted(tags_by_service.items()):
        echo(f"{name}  {one_line(','.join(sorted(set(tags))))}" if tags and args.boolean("tags") else name)


def not_registered(service: str) -> str:
    """Return the message for a service that has no instances."""
    return f"Nothing is registered as {service!r}. To list the services: lictor catalog services"


@commands.add(
    "catalog instances", _NEAR, _META, _FILTER, PEER, *READ_FLAGS, arguments="SERVICE", example="-near _agent web"
)
def instances(args: Args) -> None:
    """List a service's instances."""
    rows = Api.of(args).catalog.service(args.positional[0], filter_params(args)).rows()
    columns: Columns[CatalogServiceRow] = {
        "ID": lambda row: row["ServiceID"],
        "Node": lambda row: row["Node"],
        "Address": lambda row: row["ServiceAddress"] or row["Address"],
        "Port": lambda row: row["ServicePort"],
    }
    print_rows(args, rows, columns, empty=not_registered(args.positional[0]))


@commands.add("catalog external", *READ_FLAGS, example="-json")
def external(args: Args) -> None:
    """List the health checks of external nodes, and the agent that runs each one.

    External nodes have no agent, and are registered with the metadata external-node=true.
    """
    external_nodes = Api.of(args).mesh.external_nodes().rows()
    if print_if_json(args, external_nodes):
        return
    rows = [_external_cells(node, check) for node in external_nodes for check in node["Checks"]]
    columns = ("Node", "Address", "Service", "Check", "Status", "Checked by")
    print_table(columns, rows, empty="No external node is registered with a check.")


def _external_cells(node: ExternalNode, check: ExternalCheck) -> tuple[str, ...]:
    return (
        node["Node"] or "-",
        node["Address"] or "-",
        check["Service"] or "-",
        check["Name"] or check["CheckID"],
        check["Status"] or "no result yet",
        check["CheckedBy"] or f"no agent: {check['Why']}",
    )


@commands.add("catalog datacenters", *READ_FLAGS, example="-json")
def datacenters(args: Args) -> None:
    """List datacenters."""
    names = Api.of(args).catalog.datacenters().fetch()
    if print_if_json(args, names):
        return
    echo("\n".join(names))
