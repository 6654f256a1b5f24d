"""``lictor join-token``: tokens that let new hosts join the cluster."""

from __future__ import annotations

from cli.client import API_FLAGS, Api
from cli.commands.rows import print_if_json
from cli.flags import Args, Commands, Flag
from cli.output import echo, note

commands = Commands()


@commands.add(
    "join-token create",
    Flag("ttl", "how long it is valid, up to 168h (default 1h)", "TIME"),
    Flag("role", "who may join: client, server or datacenter (default client)", "ROLE"),
    Flag("json", "print JSON", switch=True),
    *API_FLAGS,
    example="-ttl 10m > join.token",
)
def create(args: Args) -> None:
    """Create a token that lets hosts or other datacenters join until it expires."""
    body = {"Role": args.text("role", "client"), "TTL": args.text("ttl", "1h")}
    api = Api.of(args)
    join_token = api.put("/v1/operator/join-token", body).json()
    if print_if_json(args, join_token):
        return
    echo(join_token["Token"])
    is_wan = join_token["Role"] == "datacenter"
    note(
        f"Valid for new {join_token['Role']}s until {join_token['ExpirationTime']}. "
        f"Save it to a file on {'a server of the other datacenter' if is_wan else 'the new host'}, then run:"
    )
    servers = api.get("/v1/status/peers").json() or ["SERVER:8300"]
    if is_wan:
        note(f"  lictor join -wan -join-token-file FILE {servers[0]}")
    else:
        note(f"  lictor agent -join {servers[0]} -token-file FILE")
