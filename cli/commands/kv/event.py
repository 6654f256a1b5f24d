"""``lictor event``: send a user event to the agents of the cluster."""

import re

from cli.api.client import API_FLAGS, Api
from cli.errors import UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo

commands = Commands()


@commands.add(
    "event",
    Flag("name", "the event's name", "NAME", required=True),
    Flag("node", "only for nodes whose name matches", "REGEXP"),
    Flag("service", "only for nodes with a service whose name matches", "REGEXP"),
    Flag("tag", "with -service, only for services with a tag that matches", "REGEXP"),
    *API_FLAGS,
    arguments="[PAYLOAD]",
    example="-name deploy -service web v2.1",
)
def event(args: Args) -> None:
    """Send a user event to the cluster's agents. Receive it with lictor watch -type event."""
    params = {flag: args.text(flag) for flag in ("node", "service", "tag") if args.text(flag)}
    for flag, pattern in params.items():
        try:
            re.compile(pattern)
        except re.error as error:
            raise UsageError(f"lictor event: -{flag} is not a regular expression: {error}") from None
    if "tag" in params and "service" not in params:
        raise UsageError("lictor event: -tag needs -service")
    payload = args.positional[0].encode(errors="surrogateescape") if args.positional else None
    response = Api.of(args).events.fire(args.text("name"), payload, params)
    echo(f"Event ID: {response['ID']}")
