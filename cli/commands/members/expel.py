"""``lictor expel``: lock a host out of the cluster."""

from __future__ import annotations

from cli.api.client import API_FLAGS, Api
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, note
from cli.terminal.rows import print_if_json

commands = Commands()


@commands.add(
    "expel",
    Flag("force", "expel a server even if the remaining ones have no quorum", switch=True),
    Flag("json", "print JSON", switch=True),
    *API_FLAGS,
    arguments="NODE",
    example="web-7",
)
def expel(args: Args) -> None:
    """Expel a host: ban its node certificates, delete its ACL tokens, and revoke its service certificates.

    Its connections are closed, and its services are deregistered. Other instances of those services are not
    affected. To bring the host back, join it again with an empty data directory.
    """
    api = Api.of(args)
    result = api.hosts.expel(args.positional[0], force=args.boolean("force"))
    if print_if_json(args, result):
        return
    echo(f"Expelled {', '.join(result['Names']) or args.positional[0]}")
    echo(f"  Deleted ACL tokens: {result['Tokens']}. Tokens that were copied to it by hand stay valid")
    echo(f"  Deregistered instances: {', '.join(result['Instances']) or 'none'}")
    for warning in result["Warnings"]:
        note(f"Warning: {warning}")
