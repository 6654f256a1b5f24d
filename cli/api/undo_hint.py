"""Tells the user how to undo a destructive command. The hint goes to standard error, so results are unchanged."""

import os
import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from cli.api.client import Api
from cli.errors import Rejected, UserFacingError
from cli.terminal.flags import Args
from cli.terminal.output import called_as_consul, note, one_line
from raftstate.model.values.address import without_password
from raftstate.model.values.operations import request_ids

LOOKUP_S = 5.0


@contextmanager
def undoable(args: Args, api: Api, *, is_series: bool = False) -> Iterator[Api]:
    """Yield a client whose writes are undone together, and then print the command for that.

    Set ``is_series`` if there is more than one write. Print the result after the block, because scripts that merge
    both outputs take it from the last line.
    """
    operation = os.urandom(16).hex()
    writer = api.copy_with()
    writer.request_ids = request_ids(operation, is_series=is_series)
    try:
        yield writer
    except Rejected, KeyboardInterrupt:
        if is_series:  # its earlier writes remain
            print_undo_hint(args, api, operation)
        raise
    print_undo_hint(args, api, operation)


def print_undo_hint(args: Args, api: Api, operation: str) -> None:
    """Print the command that undoes an operation, and what it has deleted for good."""
    if called_as_consul() or args.boolean("json"):
        return
    # The write has succeeded, whatever Consul or a reverse proxy responds here.
    with suppress(UserFacingError, LookupError, TypeError, ValueError):
        listing = api.copy_with(wait_s=0.0).history.entries({"operation": operation}).fetch(takes_s=LOOKUP_S)
        for entry in listing["Entries"]:
            if listing["KeepsValues"] and (lost := entry.get("Lost")):
                others = f" and {entry['LostCount'] - 1:,} more" if entry["LostCount"] > 1 else ""
                note(f"Note: lictor undo cannot bring back {one_line(lost['Object'])}{others}: {lost['Reason']}")
            if entry["CanUndo"]:
                note(f"To undo it: {undo_command(args, entry.get('ID') or str(entry['Index']))}")


def undo_command(args: Args, *arguments: str) -> str:
    """Return the undo command with these arguments, for the same agent and datacenter."""
    words = ["lictor", "undo", *arguments]
    for flag in ("http-addr", "datacenter", "token-file"):
        if args.given(flag):
            words += [f"-{flag}", without_password(args.text(flag))]
    return one_line(shlex.join(words))
