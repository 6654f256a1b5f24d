"""What a rule of ``lictor upgrade -dry-run`` is: a function that finds the objects which one change affects."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from cli.commands.upgrade.inventory import Inventory


class Affected(NamedTuple):
    """An object that behaves differently after the upgrade."""

    kind: str
    name: str
    change: str
    remedy: str = ""


Rule = Callable[[Inventory], Iterable[Affected]]
