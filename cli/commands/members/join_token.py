"""``lictor join-token``: tokens that let new hosts join the cluster."""

import os
import re
from typing import Any

from cli.api.client import API_FLAGS, Api
from cli.api.host_defaults import is_host_agent
from cli.api.undo_hint import undoable
from cli.errors import UsageError
from cli.terminal.flags import Args, Commands, Flag, whole_number
from cli.terminal.output import echo, make_stdout_private, note, print_table
from cli.terminal.rows import print_if_json

_HOST_PORT = re.compile(r"([\w.-]+|\[[0-9a-fA-F:]+\]):(?P<port>\d{1,5})", re.ASCII)
_LIMITS = (
    Flag("services", "the services for which a joining host gets ACL tokens", "NAME,…"),
    Flag("node-prefix", "admit only nodes whose names start with this", "PREFIX"),
    Flag("max-uses", "how many hosts may join (default: any number)", "N", parse=whole_number),
    Flag("ephemeral", "expel its hosts when they are deregistered as dead", switch=True),
)
_JOIN = Flag(
    "join", "a DNS name of the servers, so that the token outlasts them; may be repeated", "HOST:PORT", many=True
)
_JSON = Flag("json", "print JSON", switch=True)

commands = Commands()


def _body(args: Args, api: Api) -> dict[str, Any]:
    role = args.text("role", "client")
    ttl = args.text("ttl", "1h")
    body: dict[str, Any] = {"Role": role, "TTL": "0s" if ttl == "never" else ttl}
    is_limited = ttl == "never" or any(args.given(flag.name) for flag in (*_LIMITS, _JOIN))
    if args.given("name") or is_limited or (role != "datacenter" and is_host_agent(api.address)):
        body["Name"] = args.text("name") or f"{role}-{os.urandom(4).hex()}"
        body["Services"] = [name.strip() for name in args.text("services").split(",") if name.strip()]
        body |= {"NodePrefix": args.text("node-prefix"), "MaxUses": args.number("max-uses")}
    if args.boolean("ephemeral"):
        body["Ephemeral"] = True
    return body


def _server_names(args: Args) -> list[str]:
    names = list(args.texts("join"))
    for name in names:
        match = _HOST_PORT.fullmatch(name)
        if match is None or not 0 < int(match["port"]) < 65536:
            raise UsageError(
                "lictor join-token create: -join must be HOST:PORT, such as servers.example.com:8300. For cloud "
                "auto-join, pass the entry to `lictor setup join -join` on each host"
            )
    return names


def _with_servers(token: str, names: list[str]) -> str:
    """Put names before a stored token's addresses. The secret does not depend on them."""
    secret, _, addresses = token.partition("@")
    return f"{secret}@{','.join(filter(None, (*names, addresses)))}"


@commands.add(
    "join-token create",
    Flag("name", "store it under this name, so that it can be listed and revoked", "NAME"),
    Flag("ttl", "how long it is valid, or `never` for no expiry (default 1h)", "TIME"),
    Flag("role", "who may join: client, server or datacenter (default client)", "ROLE"),
    *_LIMITS,
    _JOIN,
    _JSON,
    *API_FLAGS,
    example="-name web-pool -services web -ephemeral -ttl never > join.token",
)
def create(args: Args) -> None:
    """Create a token that lets hosts or other datacenters join.

    A token for hosts is stored if it has a name or a limit, or if this host was set up by `lictor setup`. Any other
    token is stateless: it lasts at most 168h, and cannot be revoked.
    """
    names = _server_names(args)
    api = Api.of(args)
    body = _body(args, api)
    join_token = api.hosts.create_join_token(body)
    if names:
        join_token["Token"] = _with_servers(join_token["Token"], names)
    make_stdout_private()
    if print_if_json(args, join_token):
        return
    echo(join_token["Token"])
    is_wan = join_token["Role"] == "datacenter"
    name = join_token.get("Name")
    note(
        f"{f'Join token {name} is valid' if name else 'Valid'} for new {join_token['Role']}s until "
        f"{join_token['ExpirationTime'] or 'it is revoked'}. "
        f"Save it to a file on {'a server of the other datacenter' if is_wan else 'the new host'}, then run:"
    )
    if name:
        note("  lictor setup join -token-file FILE")
        if not (names or join_token["ExpirationTime"]):
            note("It has the current servers' addresses. To make it outlast them, create it with -join DNS-NAME:8300")
        return
    servers = api.raft.voters().fetch() or ["SERVER:8300"]
    if is_wan:
        note(f"  lictor join -wan -join-token-file FILE {servers[0]}")
    else:
        note(f"  lictor agent -join {servers[0]} -token-file FILE")


@commands.add("join-token list", _JSON, *API_FLAGS, example="-json")
def list_tokens(args: Args) -> None:
    """List the stored join tokens, without their secrets."""
    tokens = Api.of(args).hosts.join_tokens().fetch()
    if print_if_json(args, tokens):
        return
    rows = [
        (
            row["Name"],
            row["Role"],
            row["NodePrefix"] or "-",
            ",".join(row["Services"]) or "-",
            f"{row['Uses']} of {row['MaxUses']}" if row["MaxUses"] else row["Uses"],
            row["ExpirationTime"] or "never",
            row["Status"],
            "ephemeral" if row.get("Ephemeral") else "permanent",
        )
        for row in tokens
    ]
    columns = ("Name", "Role", "Node prefix", "Services", "Uses", "Expires", "Status", "Hosts")
    print_table(columns, rows, empty="No join token is stored.")


@commands.add(
    "join-token revoke",
    Flag("all", "revoke every stored join token", switch=True),
    *API_FLAGS,
    arguments="[NAME]",
    example="web-pool",
)
def revoke(args: Args) -> None:
    """Revoke a stored join token. The hosts that it has admitted stay until you expel them."""
    if args.boolean("all") == bool(args.positional):
        raise UsageError("lictor join-token revoke: give one of NAME, -all")
    api = Api.of(args)
    for name in args.positional or [row["Name"] for row in api.hosts.join_tokens().fetch()]:
        with undoable(args, api) as writer:
            writer.hosts.revoke_join_token(name)
        echo(f"Revoked join token: {name}")
