"""Checks the options with which systemd would start a process the next time."""

import os
from collections.abc import Sequence

from cli.command_table import TOP_LEVEL_COMMANDS, find, load
from cli.errors import UserFacingError
from cli.terminal.flags import HelpRequested, parse


def rejection(arguments: Sequence[str]) -> str:
    """Return why ``lictor`` would reject these arguments; empty if it accepts them."""
    if not arguments or arguments[0] not in TOP_LEVEL_COMMANDS:
        return "they name no command"
    commands = load(arguments[0])
    try:
        name, flags = find(commands, arguments[0], arguments[1:])
        args = parse(commands[name], name, flags)
    except HelpRequested:
        return "they only print the help"
    except UserFacingError as error:
        return str(error)
    files = args.texts("config") if name == "agent" else [args.text("config"), args.text("token-file")]
    return next((f"{file} does not exist" for file in files if file and not os.path.exists(file)), "")
