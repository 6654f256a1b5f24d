"""``lictor acme``: gateway certificates that the servers order through ACME."""

from cli.api.client import API_FLAGS, Api
from cli.terminal.flags import Args, Commands
from cli.terminal.output import echo

commands = Commands()


@commands.add("acme renew", *API_FLAGS, arguments="NAME", example="shop")
def renew(args: Args) -> None:
    """Order the certificate of an acme-certificate entry now, instead of at its next renewal or retry."""
    name = args.positional[0]
    started = Api.of(args).ca.renew_acme(name)["Started"]
    echo(f"Ordering the certificate {name}." if started else f"An order for {name} is already in flight.")
    echo(f"For the result, see Status in: lictor config read -kind acme-certificate -name {name}")
