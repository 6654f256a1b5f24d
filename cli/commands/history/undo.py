"""``lictor undo``: reverts a write from the history."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cli.api.client import API_FLAGS, Api
from cli.api.undo_hint import print_undo_hint
from cli.commands.history.output import calling, print_change
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag, whole_number
from cli.terminal.output import Styled, echo, note, one_line
from cli.terminal.rows import print_if_json
from node.api.client.subjects.history import UNDO_S

if TYPE_CHECKING:
    from node.api.client.results import UndoResult

commands = Commands()


@commands.add(
    "undo",
    Flag("dry-run", "print the plan and change nothing", switch=True),
    Flag("partial", "skip the objects that cannot be reverted, instead of changing nothing", switch=True),
    Flag("json", "print the plan or the result as JSON", switch=True),
    *API_FLAGS,
    arguments="INDEX",
    example="812",
)
def undo(args: Args) -> None:
    """Revert a write, a whole lictor apply or a deleted tree. lictor history shows the INDEX.

    It changes nothing if one of the objects has changed since. If it is interrupted, run it again.
    """
    try:
        index = whole_number(args.positional[0])
    except ValueError:
        raise UsageError("lictor undo: INDEX must be a number from lictor history, such as 812") from None
    api = Api.of(args)
    with calling("Comparing the write with the current state"):
        plan = api.history.undo_plan(index).fetch(takes_s=UNDO_S)
    if not args.boolean("json"):
        _print_plan(plan)
    if plan["Obstacles"] and not (args.boolean("partial") and _count(plan)):
        print_if_json(args, {**plan, "Changed": False})
        advice = ". To revert only the other objects, add -partial" if _count(plan) else ""
        raise CliError(f"write {index} cannot be undone, so nothing was changed{advice}")
    if args.boolean("dry-run") or not _count(plan):
        print_if_json(args, {**plan, "Changed": False})
        return
    with calling(f"Reverting write {index}"):
        result = api.history.undo(index, partial=args.boolean("partial"))
    if not print_if_json(args, {**result, "Changed": True}):
        echo(f"Undone, except for {result['ObstacleCount']:,} skipped." if result["Obstacles"] else "Undone.")
    if result["Operation"]:
        print_undo_hint(args, api, result["Operation"])


def _count(plan: UndoResult) -> int:
    return plan["Created"] + plan["Updated"] + plan["Deleted"]


def _print_plan(plan: UndoResult) -> None:
    for change in plan["Changes"]:
        print_change(change, change["Action"].removesuffix("d"))
    if more := _count(plan) - len(plan["Changes"]):
        echo(f"and {more:,} more")
    for obstacle in plan["Obstacles"]:
        echo(Styled("cannot revert", "red"), one_line(f"{obstacle['Object']}: {obstacle['Reason']}"))
    if more := plan["ObstacleCount"] - len(plan["Obstacles"]):
        echo(f"and {more:,} more that cannot be reverted")
    if _count(plan):
        echo(f"{plan['Created']:,} to create, {plan['Updated']:,} to update, {plan['Deleted']:,} to delete.")
    elif not plan["Obstacles"]:
        echo("Nothing to do: its objects are already as they were before.")
    if plan["Restricted"]:
        note("Note: this covers only the objects that the token may read")
