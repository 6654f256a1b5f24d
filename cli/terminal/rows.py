"""Prints the rows of a response as a table or as JSON."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from cli.errors import UsageError
from cli.terminal.flags import Args, Flag
from cli.terminal.output import print_json, print_table

type Columns[R: Mapping[str, object]] = Mapping[str, Callable[[R], object]]
"""Maps a column's heading to the function that gets its cell from a row."""
PRINT_JSON = Flag("json", "print JSON", switch=True)
ALWAYS_JSON = Flag("json", "print JSON, which is the only format", switch=True)
JSON_FORMAT = Flag("json", "the same as -format json", switch=True)


def format_of(args: Args, default: str = "") -> str:
    """Return the value of ``-format``, for a command that also takes `JSON_FORMAT`. Raises UsageError."""
    if not args.boolean("json"):
        return args.text("format", default)
    if args.text("format", "json") != "json":
        raise UsageError(f"-json cannot be used with -format {args.text('format')}")
    return "json"


def print_if_json(args: Args, value: Any) -> bool:
    """Print a value as JSON if ``-json`` was given; return whether it was printed."""
    if args.boolean("json"):
        print_json(value)
    return args.boolean("json")


def print_rows[R: Mapping[str, object]](
    args: Args, rows: Sequence[R], columns: Columns[R], *, empty: str = ""
) -> None:
    """Print rows as a table, or as JSON with ``-json``. ``empty`` is the message if there are none."""
    if not print_if_json(args, rows):
        print_table(tuple(columns), [[column(row) for column in columns.values()] for row in rows], empty=empty)


def or_dash(value: object) -> object:
    """Return a cell that shows a dash if the value is missing or empty."""
    return "-" if value in (None, "") else value
