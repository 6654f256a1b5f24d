"""``lictor catalog``: nodes, services and instances of the whole cluster."""

from __future__ import annotations

from functools import partial
from typing import Any

from cli.api.client import READ_FLAGS, Api
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.input.files import resolve_text_argument
from cli.terminal.output import echo, note, one_line
from cli.terminal.rows import Columns, print_if_json, print_rows
from node.api.client.client import quote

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


def _pairs(field: str, row: dict[str, Any]) -> str:
    return ", ".join(f"{name}={value}" for name, value in sorted((row.get(field) or {}).items()))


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
        rows = api.rows(f"/v1/catalog/service/{quote(args.text('service'))}", params)
        node_rows = list({row["Node"]: row | {"Meta": row.get("NodeMeta")} for row in rows}.values())
    else:
        node_rows = api.rows("/v1/catalog/nodes", params)
    if not node_rows and not args.boolean("json"):
        note("No nodes match the given query - try expanding your search.")
        return
    columns: Columns = {
        "Node": "Node",
        "ID": lambda row: (row.get("ID") or "-")[:8],
        "Address": "Address",
        "DC": "Datacenter",
    }
    if args.boolean("detailed"):
        pairs = {name: partial(_pairs, name) for name in ("TaggedAddresses", "Meta")}
        columns = {**columns, "ID": "ID", **pairs}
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
        node = api.get(f"/v1/catalog/node/{quote(args.text('node'))}", params).json() or {"Services": {}}
        tags_by_service: dict[str, list[str]] = {}
        for row in node["Services"].values():
            tags_by_service.setdefault(row["Service"], []).extend(row.get("Tags") or ())
    else:
        tags_by_service = api.rows("/v1/catalog/services", params)
    if print_if_json(args, tags_by_service):
        return
    if not tags_by_service:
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
    rows = Api.of(args).rows(f"/v1/catalog/service/{quote(args.positional[0])}", filter_params(args))
    columns: Columns = {
        "ID": "ServiceID",
        "Node": "Node",
        "Address": lambda row: row["ServiceAddress"] or row["Address"],
        "Port": "ServicePort",
    }
    print_rows(args, rows, columns, empty=not_registered(args.positional[0]))


@commands.add("catalog external", *READ_FLAGS, example="-json")
def external(args: Args) -> None:
    """List the health checks of external nodes, and the agent that runs each one.

    External nodes have no agent, and are registered with the metadata external-node=true.
    """
    external_nodes = Api.of(args).rows("/v1/mesh/external")
    if print_if_json(args, external_nodes):
        return
    checks = [
        check | {"Node": node["Node"], "Address": node["Address"]}
        for node in external_nodes
        for check in node["Checks"]
    ]
    columns: Columns = {
        "Node": "Node",
        "Address": "Address",
        "Service": lambda row: row["Service"] or "-",
        "Check": lambda row: row["Name"] or row["CheckID"],
        "Status": lambda row: row["Status"] or "no result yet",
        "Checked by": lambda row: row["CheckedBy"] or f"no agent: {row['Why']}",
    }
    print_rows(args, checks, columns, empty="No external node is registered with a check.")


@commands.add("catalog datacenters", *READ_FLAGS, example="-json")
def datacenters(args: Args) -> None:
    """List datacenters."""
    names = Api.of(args).get("/v1/catalog/datacenters").json()
    if print_if_json(args, names):
        return
    echo("\n".join(names))
