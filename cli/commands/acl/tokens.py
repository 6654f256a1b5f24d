"""``lictor acl token``: create, list, read, change and delete tokens."""

import uuid
from typing import Any

from cli.api.changes import JSON_FLAG, reporting
from cli.api.client import API_FLAGS, READ_FLAGS, Api
from cli.api.undo_hint import undoable
from cli.commands.acl.rows import (
    APPEND,
    DESCRIPTION,
    MERGE,
    TOKEN_LINKS,
    WRITE_FLAGS,
    changed_links,
    identities,
    links,
    names,
    print_deleted,
    print_expanded,
    print_row,
    print_rows,
    print_update,
    resolve_id_prefix,
)
from cli.errors import UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.rows import Columns, or_dash
from raftstate.model.rows.acl import ANONYMOUS_ID
lazy from node.api.client.results import TokenRow

ID_CHARS = 36
COLUMNS: Columns[TokenRow] = {
    "AccessorID": lambda row: row["AccessorID"],
    "Description": lambda row: or_dash(row["Description"]),
    "Policies": lambda row: names(row.get("Policies")),
    "Roles": lambda row: names(row.get("Roles")),
    "Identities": identities,
    "Expires": lambda row: or_dash(row.get("ExpirationTime")),
}
_ACCESSOR = Flag(
    "accessor-id", "accessor id, a unique prefix of it, or anonymous", "ID", required=True, aliases=("id",)
)

commands = Commands()


def _accessor(args: Args, api: Api) -> str:
    """Resolve the accessor id, which is given in full, as a prefix, or as ``anonymous``."""
    accessor = args.text("accessor-id")
    if accessor == "anonymous":
        return ANONYMOUS_ID
    if len(accessor) == ID_CHARS:
        return accessor
    return resolve_id_prefix([row["AccessorID"] for row in api.acl.tokens.all().fetch()], "token", accessor)


@commands.add(
    "acl token create",
    DESCRIPTION,
    *TOKEN_LINKS,
    Flag("expires-ttl", "delete the token after this time, from 1m to a year (8760h)", "TIME"),
    Flag("accessor", "accessor id (default: generated)", "UUID"),
    Flag("secret", "secret id (default: generated, which is recommended)", "UUID"),
    Flag("local", "mark the token as local to this datacenter", switch=True),
    *WRITE_FLAGS,
    example="-description 'web servers' -service-identity web",
)
def create(args: Args) -> None:
    """Create a token and print it with its secret."""
    body: dict[str, Any] = links(args) | {"Description": args.text("description")}
    # Generate the ids here, so that a retried request creates the same token.
    body["AccessorID"] = args.text("accessor") or str(uuid.uuid4())
    body["SecretID"] = args.text("secret") or str(uuid.uuid4())
    if args.boolean("local"):
        body["Local"] = True
    if args.given("expires-ttl"):
        body["ExpirationTTL"] = args.text("expires-ttl")
    print_row(Api.of(args).acl.tokens.create(body), args)


@commands.add("acl token list", *READ_FLAGS, example="-json")
def list_tokens(args: Args) -> None:
    """List the tokens."""
    print_rows(args, Api.of(args).acl.tokens.all().rows(), COLUMNS)


@commands.add(
    "acl token read",
    Flag("accessor-id", "accessor id, a unique prefix of it, or anonymous", "ID", aliases=("id",)),
    Flag("self", "show the token that this command uses", switch=True),
    Flag("expanded", "also show the rules of its policies, including those of its roles", switch=True),
    *READ_FLAGS,
    example="-self",
)
def read(args: Args) -> None:
    """Show one token."""
    api = Api.of(args)
    if args.boolean("self") == args.given("accessor-id"):
        raise UsageError("give either -accessor-id or -self")
    params = {"expanded": ""} if args.boolean("expanded") else {}
    if args.boolean("self"):
        token = api.acl.own_token(params).fetch()
    else:
        token = api.acl.tokens.by_id(_accessor(args, api), params).fetch()
    print_row(token, args)
    if args.boolean("expanded") and not args.boolean("json"):
        print_expanded(token)


@commands.add(
    "acl token update",
    _ACCESSOR,
    DESCRIPTION,
    *TOKEN_LINKS,
    *APPEND,
    *MERGE,
    *WRITE_FLAGS,
    example="-id 5e0f -append-policy-name web",
)
def update(args: Args) -> None:
    """Update a token's permissions or description; omitted fields keep their values."""
    api = Api.of(args)
    accessor = _accessor(args, api)
    old = api.acl.tokens.by_id(accessor).fetch()
    body: dict[str, Any] = {**changed_links(args, old), "Description": args.text("description", old["Description"])}
    if old["Local"]:  # Consul reads an omitted field as false
        body["Local"] = True
    print_update(old, api.acl.tokens.update(accessor, body), args)


@commands.add(
    "acl token clone", _ACCESSOR, DESCRIPTION, *WRITE_FLAGS, example="-id 5e0f -description 'second web server'"
)
def clone(args: Args) -> None:
    """Create a token with the permissions of another."""
    api = Api.of(args)
    body = {"Description": args.text("description")} if args.given("description") else {}
    print_row(api.acl.clone_token(_accessor(args, api), body), args)


@commands.add("acl token delete", _ACCESSOR, JSON_FLAG, *API_FLAGS, example="-id 5e0f")
def delete(args: Args) -> None:
    """Delete a token."""
    api = Api.of(args)
    with reporting(args) as report:
        accessor = _accessor(args, api)
        with undoable(args, api) as writer:
            report.is_changed = writer.acl.tokens.delete(accessor, allow_404=args.boolean("json"))
        if report.is_changed:
            print_deleted("Token", accessor, f"Token deleted: {accessor}")
