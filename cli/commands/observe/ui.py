"""``lictor ui``: opens the web UI in a browser, if one is available."""

import os
import webbrowser

from cli.api.client import API_FLAGS, Api
from cli.api.host_defaults import agent_address, is_host_agent
from cli.errors import UsageError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, note

_DISPLAY_VARIABLES = ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")
"""If one of these environment variables is set, a browser can open a window."""

commands = Commands()


@commands.add("ui", Flag("print", "only print the address", switch=True), *API_FLAGS, example="-print")
def ui(args: Args) -> None:
    """Open the web UI in a browser, and print its URL."""
    api = Api.of(args)
    is_own = is_host_agent(api.address)
    if api.endpoint.scheme == "unix" and not is_own:
        raise UsageError(
            "a browser cannot connect to a Unix socket: set the agent's address with -http-addr HOST:PORT"
        )
    api.raft.leader().send()  # fails with a clear error if the agent is unreachable
    address = f"http://{agent_address()}/ui/" if is_own else f"{api.endpoint.url}/ui/"
    echo(address)
    if args.boolean("print"):
        return
    if not any(os.environ.get(name) for name in _DISPLAY_VARIABLES) or not webbrowser.open(address):
        note(
            "No browser is available. From another host, run ssh -L 8500:127.0.0.1:8500 THIS_HOST and open the "
            "same URL"
        )
