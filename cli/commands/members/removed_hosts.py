"""The warning of the commands that remove a node but let it return."""

from cli.api.client import Api
from cli.commands.members.host_tokens import token_owners
from cli.errors import UserFacingError
from cli.terminal.output import note, one_line


def warn_of_remaining_tokens(api: Api, node: str) -> None:
    """Warn if a removed node still has ACL tokens. Without a name, warn if the removed server may have some."""
    try:
        owners = set(token_owners(api).values())
    except UserFacingError:
        return  # ACLs are disabled, or the caller may not list tokens
    if node in owners or (owners and not node):
        name = one_line(node) or "NODE"
        note(f"Warning: its ACL tokens are still valid. If it is gone for good, run: lictor expel {name}")
