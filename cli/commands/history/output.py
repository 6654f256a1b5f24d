"""What ``lictor history`` and ``lictor undo`` both print."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import TYPE_CHECKING

from cli.errors import CliError, Rejected
from cli.terminal.output import Styled, echo, one_line
from cli.terminal.progress import Progress
from node.backend.protocol.history_rpcs import NOT_KEPT, WITHHELD
from raftstate.model.reason_codes import NOT_FOUND, UNSUPPORTED

if TYPE_CHECKING:
    from node.api.client.results import HistoryChange

_COLOURS = {
    **dict.fromkeys(("+", "created", "create", "registered", "passing", "promoted", "elected", "regained"), "green"),
    **dict.fromkeys(("-", "deleted", "delete", "deregistered", "critical", "rolled-back", "lost", "revoked"), "red"),
    " ": "dim",
}


@contextmanager
def calling(step: str) -> Iterator[None]:
    """Show progress during a call, and explain the errors of older releases."""
    try:
        with Progress(step):
            yield
    except Rejected as error:
        if error.reason in (NOT_FOUND, UNSUPPORTED):
            raise CliError("this agent or a server is too old for this command: upgrade it first") from None
        raise


def print_change(change: HistoryChange, action: str, indent: str = "") -> None:
    """Print a change with its diff."""
    text = change["Object"]
    if change["Instance"]:
        text += f" ({change['Instance']} on {change['Node']})"
    if action == "lost" and (time := change.get("Time")):
        text += f" at {local_time(time)}"
    if change["Detail"]:
        text += f": {change['Detail'].strip()}"
    echo(Styled(indent + action, _COLOURS.get(action, "yellow")), one_line(text))
    for line in change["Diff"]:
        echo(Styled(f"{indent}  {one_line(line)}", _COLOURS[line[0]]))
    note = change.get("Note") or WITHHELD.get(change["Withheld"])
    if note and note != WITHHELD[NOT_KEPT]:
        echo(Styled(f"{indent}  ({note})", "dim"))


def local_time(time: str) -> str:
    """Format a time in RFC 3339 for people."""
    return datetime.fromisoformat(time).astimezone().strftime("%Y-%m-%d %H:%M:%S")
