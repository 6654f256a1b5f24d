"""What ``lictor history`` and ``lictor undo`` both print."""

from datetime import datetime

from cli.terminal.output import Styled, echo, one_line
from node.backend.protocol.history_rpcs import NOT_KEPT, WITHHELD
lazy from node.api.client.results import HistoryChange

_COLOURS = {
    **dict.fromkeys(("+", "created", "create", "registered", "passing", "promoted", "elected", "regained"), "green"),
    **dict.fromkeys(("-", "deleted", "delete", "deregistered", "critical", "rolled-back", "lost", "revoked"), "red"),
    " ": "dim",
}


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
