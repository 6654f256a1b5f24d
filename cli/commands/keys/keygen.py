"""``lictor keygen``: generates the shared secret that authenticates a cluster's hosts."""

import base64
import os

from cli.terminal.flags import Args, Commands
from cli.terminal.output import echo, make_stdout_private

KEY_BYTES = 32

commands = Commands()


@commands.add("keygen", example="> encrypt.key")
def keygen(_: Args) -> None:
    """Generate a key for `encrypt`, the cluster's shared secret. Any host that has it can join."""
    make_stdout_private()
    echo(base64.b64encode(os.urandom(KEY_BYTES)).decode())
