"""``lictor expel``: lock a host out of the cluster."""

from cli.api.client import API_FLAGS, Api
from cli.api.enforcement import CONFIRM_FLAG, confirm
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, note
from cli.terminal.rows import print_if_json
from node.api.desired_state.narrowing import REVOCATIONS
lazy from node.api.client.results import Expelled

commands = Commands()


@commands.add(
    "expel",
    Flag("force", "expel a server even if the remaining ones have no quorum", switch=True),
    CONFIRM_FLAG,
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
    if not print_if_json(args, result):
        _print(args, result)
    confirm(args, api, REVOCATIONS)


def _print(args: Args, result: Expelled) -> None:
    echo(f"Expelled {', '.join(result['Names']) or args.positional[0]}")
    echo(f"  Deleted ACL tokens: {result['Tokens']}. Tokens that were copied to it by hand stay valid")
    echo(f"  Deregistered instances: {', '.join(result['Instances']) or 'none'}")
    for warning in result["Warnings"]:
        note(f"Warning: {warning}")
