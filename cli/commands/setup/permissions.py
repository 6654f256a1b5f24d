"""``lictor services allow`` and ``disallow``: which services a host that has joined may run."""

from cli.api.client import API_FLAGS, Api
from cli.commands.members.host_tokens import token_owners
from cli.commands.setup.tokens import service_grant
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, print_json
from node.api.client.issued_tokens import issue_token
from node.host.host_tokens import file_name_problem, service_token
from raftstate.model.rows.hosts import host_id_in, is_described_as

_FLAGS = (
    Flag("node", "the host's node name", "NODE", required=True),
    Flag("json", "print JSON", switch=True),
    *API_FLAGS,
)

commands = Commands()


@commands.add("services allow", *_FLAGS, arguments="NAME", example="api -node web-1")
def allow(args: Args) -> None:
    """Allow a host to run a service that its join token did not name. Run it on a server.

    `lictor services add` on that host then fetches the service's token.
    """
    api = Api.of(args)
    service = args.positional[0]
    node = args.text("node")
    host_id, existing = _tokens_of(api, node, service)
    if not existing:
        issue_token(api, host_id, node, service_token(service), service_grant(service))
    _report(args, f"{node} may run {service}. To start it, run there: lictor services add {service}", not existing)


@commands.add("services disallow", *_FLAGS, arguments="NAME", example="api -node web-1")
def disallow(args: Args) -> None:
    """Delete a host's token for a service. Run it on a server, after `lictor services remove` on that host."""
    api = Api.of(args)
    service = args.positional[0]
    node = args.text("node")
    _, existing = _tokens_of(api, node, service)
    for accessor_id in existing:
        api.acl.tokens.delete(accessor_id)
    _report(args, f"{node} has no token for {service}", bool(existing))


def _tokens_of(api: Api, node: str, service: str) -> tuple[str, list[str]]:
    """Return a host's ID, and the accessor IDs of its tokens for a service. Raises UserFacingError."""
    if problem := file_name_problem(service):
        raise UsageError(problem)
    owners = token_owners(api)
    rows = [row for row in api.acl.tokens.all().fetch() if owners.get(row["AccessorID"]) == node]
    if not rows:
        raise CliError(f"no host called {node} was set up with `lictor setup`. See: lictor members")
    matching = (row for row in rows if is_described_as(row["Description"], service_token(service)))
    return host_id_in(rows[0]["AccessorID"]), [row["AccessorID"] for row in matching]


def _report(args: Args, state: str, is_changed: bool) -> None:
    if args.boolean("json"):
        print_json({"Changed": is_changed})
    else:
        echo(state if is_changed else f"No changes: {state}")
