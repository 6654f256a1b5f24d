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
    Flag("role", "role of the new hosts: client or server (default client)", "ROLE"),
    Flag("json", "print JSON", switch=True),
    *API_FLAGS,
    example="-ttl 10m > join.token",
)
def create(args: Args) -> None:
    """Create a token that lets hosts join until it expires."""
    body = {"Role": args.text("role", "client"), "TTL": args.text("ttl", "1h")}
    api = Api.of(args)
    join_token = api.put("/v1/operator/join-token", body).json()
    if print_if_json(args, join_token):
        return
    echo(join_token["Token"])
    note(
        f"Valid for new {join_token['Role']}s until {join_token['ExpirationTime']}. "
        "Save it to a file on the new host, then run:"
    )
    servers = api.get("/v1/status/peers").json() or ["SERVER:8300"]
    note(f"  lictor agent -join {servers[0]} -token-file FILE")
