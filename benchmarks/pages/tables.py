"""Formats a result's figures as Markdown tables, with Lictor's losses in bold."""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from benchmarks.support.results import Result
from benchmarks.support.turns import Ratio, ratio_columns

NOT_MEASURED = "–"


class MissingFigure(Exception):
    """A result lacks something that the documents show."""


class Row(NamedTuple):
    """A row of a table. ``key`` is its name in the result."""

    key: str
    title: str
    higher_is_better: bool = False


class Column(NamedTuple):
    """A column of a table. ``key`` is its name in the result."""

    key: str
    title: str
    against: Sequence[str] = ()
    """The columns of the peers. A value is bold if it is worse than any of theirs."""
    higher_is_better: bool = False
    is_ratio: bool = False
    """Whether the peer's value is 1."""


class Table(NamedTuple):
    """A table. Lower values are better, unless their row or column has ``higher_is_better``."""

    title: str
    columns: Sequence[Column]
    rows: Sequence[Row]


def rounded(value: float) -> float:
    """Return a value as it is shown: with up to two decimals, and fewer if it is large."""
    if abs(value) < 10:
        return round(value, 2)
    return round(value, 1 if abs(value) < 100 else 0)


def number(value: float) -> str:
    """Format a value."""
    if math.isinf(value):
        return "timeout"
    return f"{rounded(value):,.2f}".rstrip("0").removesuffix(".")


def ratio_in(values: Mapping[str, float], column: str) -> Ratio:
    """Return a row's ratio. Raises MissingFigure, also if it has no interval."""
    try:
        return Ratio(*(values[key] for key in ratio_columns(column)))
    except KeyError as error:
        raise MissingFigure(f"its result has no figure for {error}") from None


def markdown(table: Table, result: Result) -> str:
    """Return a table. Raises MissingFigure if a run has left a whole row or column empty."""
    present = {(row, column) for row, values in result.figures.items() for column in values}
    rows = [row for row in table.rows if any((row.key, column.key) in present for column in table.columns)]
    columns = [column for column in table.columns if any((row.key, column.key) in present for row in rows)]
    missing = [row.key for row in table.rows if row not in rows]
    missing += [column.key for column in table.columns if column not in columns]
    if missing:
        raise MissingFigure(f"its result has no figure for {missing[0]!r}")
    lines = [
        [table.title, *(column.title for column in columns)],
        ["---", *("--:" for _ in columns)],
        *([row.title, *(_cell(row, column, result.figures[row.key]) for column in columns)] for row in rows),
    ]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _cell(row: Row, column: Column, values: Mapping[str, float]) -> str:
    if column.key not in values:
        return NOT_MEASURED
    if column.is_ratio:
        ratio = ratio_in(values, column.key)
        is_behind = ratio.is_clear and (ratio.value < 1) == column.higher_is_better
        return f"**{ratio.value:.2f}** {ratio.interval}" if is_behind else str(ratio)
    text = number(values[column.key])
    if _is_behind(row, column, values):
        text = f"**{text}**"
    if f"{column.key}, lowest" in values:
        ends = (number(values[f"{column.key}, {end}"]) for end in ("lowest", "highest"))
        text += f" ({' to '.join(ends)})"
    return text


def _is_behind(row: Row, column: Column, values: Mapping[str, float]) -> bool:
    ours = rounded(values[column.key])
    peers = [rounded(values[key]) for key in column.against if key in values]
    if row.higher_is_better or column.higher_is_better:
        return any(ours < theirs for theirs in peers)
    return any(ours > theirs for theirs in peers)
