"""``lictor undo``: reverts a write from the history, or returns objects to a time."""

import re
import sys
from collections.abc import Iterable
from functools import partial

from cli.api.client import API_FLAGS, Api
from cli.api.enforcement import CONFIRM_FLAG, confirm
from cli.api.undo_hint import print_undo_hint, undo_command
from cli.commands.audit_log import moment
from cli.commands.history.output import local_time, print_change
from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag, whole_number
from cli.terminal.output import Styled, echo, note, one_line
from cli.terminal.progress import Progress
from cli.terminal.rows import print_if_json
from node.api.client.subjects.history import UNDO_S
from node.api.desired_state.narrowing import ALL, Scope, of_change, union
lazy from node.api.client.results import HistoryChange, Obstacle, UndoResult

_ID = re.compile(r"[0-9]+-[0-9a-f]{8}", re.IGNORECASE)

commands = Commands()


def _point(text: str) -> str:
    """Parse a time, a duration before now, or the ID of a write. Raises ValueError."""
    if _ID.fullmatch(text):
        return text
    if text.isdigit():  # it could be an index or a number of seconds
        raise ValueError("a duration with its unit, such as 10m, a time, or the whole ID of a write")
    return moment(text)


@commands.add(
    "undo",
    Flag(
        "to",
        "return the objects to a time, a duration ago, or just after the write with this ID",
        "TIME",
        parse=_point,
    ),
    Flag("prefix", "the objects whose name starts with this, such as key/app/", "TEXT"),
    Flag("dry-run", "print the plan and change nothing", switch=True),
    Flag("partial", "skip what cannot be reverted, instead of changing nothing", switch=True),
    Flag("yes", "do not ask for confirmation on a terminal", switch=True),
    CONFIRM_FLAG,
    Flag("json", "print the plan or the result as JSON, without asking", switch=True),
    *API_FLAGS,
    arguments="[ID] [OBJECT…]",
    example="-prefix key/app/ -to 10m",
)
def undo(args: Args) -> None:
    """Revert a write, a whole lictor apply or a deleted tree, or return objects to an earlier time.

    lictor history shows the ID of each write. With an OBJECT or -prefix, only that part of the write is reverted.
    With -to instead of an ID, those objects become what they were at that time.

    It prints its plan, and asks first on a terminal. It changes nothing if a part of the plan cannot be reverted. If
    it is interrupted, run it again.
    """
    api = Api.of(args)
    write, objects = _write_and_objects(args)
    params = [("object", id) for id in objects]
    params += [(name, args.text(name)) for name in ("prefix", "to") if args.given(name)]
    with Progress("Comparing the history with the current state"):
        read = api.history.undo_plan(write, params) if write else api.history.restore_plan(params)
        plan = read.fetch(takes_s=UNDO_S)
    if not args.boolean("json"):
        _print_plan(plan, args.text("to"))
    if plan["Obstacles"] and not (args.boolean("partial") and _count(plan)):
        print_if_json(args, {**plan, "Changed": False})
        what = f"write {write} cannot be undone" if write else "the objects cannot be restored"
        advice = ". To revert what can be reverted, add -partial" if _count(plan) else ""
        raise CliError(f"{what}, so nothing was changed{advice}")
    if args.boolean("dry-run") or not _count(plan):
        if not print_if_json(args, {**plan, "Changed": False}) and _count(plan) and not write:
            _print_repetition(args)
        return
    _confirm(args)
    if args.boolean("partial"):
        params.append(("partial", ""))
    if reviewed := plan.get("Reviewed"):
        params.append(("reviewed", str(reviewed)))
    with Progress("Reverting"):
        result = (partial(api.history.undo, write) if write else api.history.restore)(params)
    if not print_if_json(args, {**result, "Changed": True}):
        _print_skipped(item for item in result.get("Skipped", []) if item not in plan.get("Skipped", []))
        skipped = result["ObstacleCount"] + result.get("SkippedCount", 0)
        echo(f"Undone, except for {skipped:,} skipped." if skipped else "Undone.")
    if result["Operation"]:
        print_undo_hint(args, api, result["Operation"])
    confirm(args, api, _scope_of(result))


def _scope_of(result: UndoResult) -> Scope:
    """A long result lists only its first changes, and the kinds of all."""
    kinds = result.get("Kinds", []) if _count(result) > len(result["Changes"]) else []
    return union((*map(_scope_of_change, result["Changes"]), *(of_change(kind, ALL) for kind in kinds)))


def _scope_of_change(change: HistoryChange) -> Scope:
    kind, _, name = change["Object"].partition("/")
    return of_change(kind, name, change["Before"], change["After"])


def _write_and_objects(args: Args) -> tuple[str, list[str]]:
    """Return the ID or index of the write, which is empty with ``-to``, and the named objects. Raises UsageError."""
    words = args.positional
    if args.given("to"):
        if not (words or args.text("prefix")) or any("/" not in word for word in words):
            raise UsageError(
                "lictor undo: -to takes objects or a prefix, and no ID: lictor undo -prefix key/app/ -to 10m"
            )
        return "", words
    try:
        return (words[0] if _ID.fullmatch(words[0]) else str(whole_number(words[0]))), words[1:]
    except IndexError, ValueError:
        raise UsageError(
            "lictor undo: give the ID of a write from lictor history, such as 812-5f3a9c1e, or objects with -to, "
            "such as: lictor undo -prefix key/app/ -to 10m"
        ) from None


def _print_repetition(args: Args) -> None:
    """Print the command with the time that was reviewed, because a duration means a later time when it is run."""
    selection = ["-prefix", args.text("prefix")] if args.given("prefix") else args.positional
    partial_flag = ["-partial"] if args.boolean("partial") else []
    note(f"To return to this point: {undo_command(args, *selection, '-to', args.text('to'), *partial_flag)}")


def _confirm(args: Args) -> None:
    """Ask if a person is watching. Raises CliError unless the answer is yes."""
    if args.boolean("yes") or args.boolean("json") or not is_on_terminal():
        return
    echo("Carry out this plan? [y/N] ", end="")
    sys.stdout.flush()
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CliError("nothing was changed")


def is_on_terminal() -> bool:
    """Whether a person can both read a question and answer it."""
    return sys.stdout.isatty() and sys.stdin is not None and sys.stdin.isatty()


def _count(plan: UndoResult) -> int:
    return plan["Created"] + plan["Updated"] + plan["Deleted"]


def _print_skipped(skipped: Iterable[Obstacle]) -> None:
    for item in skipped:
        echo(Styled("skip", "yellow"), one_line(f"{item['Object']}: {item['Reason']}"))


def _print_plan(plan: UndoResult, point: str) -> None:
    if point:
        echo(f"Returning to {f'just after write {point}' if _ID.fullmatch(point) else local_time(point)}:")
    for change in plan["Changes"]:
        print_change(change, change["Action"].removesuffix("d"))
    if more := _count(plan) - len(plan["Changes"]):
        echo(f"and {more:,} more")
    for obstacle in plan["Obstacles"]:
        echo(Styled("cannot revert", "red"), one_line(f"{obstacle['Object']}: {obstacle['Reason']}"))
    if more := plan["ObstacleCount"] - len(plan["Obstacles"]):
        echo(f"and {more:,} more that cannot be reverted")
    skipped = plan.get("Skipped", [])
    _print_skipped(skipped)
    if more := plan.get("SkippedCount", 0) - len(skipped):
        echo(f"and {more:,} more that are skipped")
    if _count(plan):
        echo(f"{plan['Created']:,} to create, {plan['Updated']:,} to update, {plan['Deleted']:,} to delete.")
    elif skipped and not plan["Obstacles"]:
        echo("Nothing else to do.")
    elif not plan["Obstacles"]:
        echo(
            "Nothing to do: no such object differs from what it was then. For all keys in a folder, use -prefix."
            if point
            else "Nothing to do: its objects are already as they were before."
        )
    if plan["Restricted"]:
        note("Note: this covers only the objects that the token may read")
