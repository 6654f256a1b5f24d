"""Prints the rows of a response as a table or as JSON."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

from cli.terminal.flags import Args
from cli.terminal.output import print_json, print_table

R = TypeVar("R", bound=Mapping[str, object])
Columns = Mapping[str, str | Callable[[R], object]]
"""Maps a column heading to the field it shows (a dash if empty), or to a function of the row."""


def print_if_json(args: Args, value: Any) -> bool:
    """Print a value as JSON if ``-json`` was given; return whether it was printed."""
    if args.boolean("json"):
        print_json(value)
    return args.boolean("json")


def print_rows(args: Args, rows: Sequence[R], columns: Columns[R], *, empty: str = "") -> None:
    """Print rows as a table, or as JSON with ``-json``. ``empty`` is the message if there are none."""
    if not print_if_json(args, rows):
        print_table(
            tuple(columns), [[_cell(row, column) for column in columns.values()] for row in rows], empty=empty
        )


def _cell(row: R, column: str | Callable[[R], object]) -> object:
    if callable(column):
        return column(row)
    value = row.get(column)
    return "-" if value in (None, "") else value
