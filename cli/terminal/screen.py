"""Full-screen views. They load their library only when they are used."""

import time
from collections.abc import Callable, Iterable
from typing import Literal

lazy from rich.console import Console, RenderableType
lazy from rich.live import Live
lazy from rich.table import Table
lazy from rich.text import Text

from cli.errors import NoAgent, NoLeader
from cli.terminal.output import Styled, has_colours, one_line

RETRY_S = 1.0


def show_live[T](views: Callable[[], Iterable[T]], render: Callable[[T, int], RenderableType]) -> None:
    """Redraw the screen for each new view, until Ctrl-C. ``render`` also gets the terminal's height."""
    console = Console(no_color=not has_colours(), highlight=False)
    with Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            try:
                for view in views():
                    live.update(render(view, console.height), refresh=True)
            except (NoAgent, NoLeader) as error:
                live.update(plain_text(f"Retrying: {error}"), refresh=True)
                time.sleep(RETRY_S)
            except KeyboardInterrupt:
                return


def plain_text(value: object) -> Text:
    """Return a value as text that is never read as markup, because names are untrusted."""
    return Text(one_line(value), style=value.style if isinstance(value, Styled) else "")


def live_table(
    headings: Iterable[str], rows: Iterable[Iterable[object]], justify: Literal["left", "right"] = "right"
) -> RenderableType:
    """Return a table with a name in each row. ``justify`` applies to the other columns."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    for position, heading in enumerate(headings):
        table.add_column(heading, justify=justify if position else "left", no_wrap=True)
    for row in rows:
        table.add_row(*map(plain_text, row))
    return table
