"""The feature level of each command, table, field, kind, setting and rule, and the record of those levels.

    python -m tests.support.state.declared_levels

records the current declarations, unless a new one has a level that is released.
"""

import ast
import json
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import get_type_hints

from cli.compiled import PACKAGES, ROOT
from node.version import LICTOR_VERSION
from raftstate.entries import KINDS
from raftstate.model.level_rules import Rules
from raftstate.model.levels import LEVEL, OLDEST_LEVEL
from raftstate.model.proxy.settings import DECLARED, ENTRY_FIELDS
from raftstate.state import families
from raftstate.state.store import Store
from tests.support.nodes.released import PREVIOUS
from tests.support.wire.formats import structs

RECORD = Path(__file__).parents[2] / "data" / "feature-levels.json"


def sources() -> Iterator[tuple[str, str]]:
    """Yield the path and the text of each module of the product."""
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            yield str(path.relative_to(ROOT)), path.read_text()


def declarations() -> dict[str, int]:
    """Return the level of each thing that can declare one, by a name for people."""
    found = {f"command {command.tag()}": getattr(command, "since_level", 0) for command in families.handlers()}
    found |= {f"table {table.name}": table.since_level for table in Store(families.family_tables()).tables()}
    found |= {f"kind {name}": kind.level for name, kind in KINDS.items()}
    found |= {f"setting {key}": DECLARED[key].level for key in ENTRY_FIELDS}
    for name, hint in get_type_hints(Rules, include_extras=True).items():
        found[f"rule {name}"] = hint.__metadata__[0].level
    for struct in structs():
        own = vars(struct)
        if "since_level" in own and struct not in families.handlers():
            found[f"struct {struct.__name__}"] = own["since_level"]
        for field, level in own.get("field_levels", {}).items():
            found[f"field {struct.__name__}.{field}"] = level
    for path, text in sources():
        for level, feature in re.findall(r"RequiredLevel\(\s*([1-9]\d*),\s*([^)]*)", text):
            found[f"{path}: {feature}"] = int(level)
    return found


def unfixed_levels(text: str) -> Iterator[str]:
    """Yield the code in a module whose level moves with each release, or is hidden from `declarations`."""
    if "RequiredLevel(" in text or ("LEVEL" in text and re.search(r"\b(?:OLDEST_)?LEVEL\b", text)):
        yield from map(ast.unparse, _unfixed(ast.parse(text), may_declare=True))


def _unfixed(node: ast.AST, *, may_declare: bool) -> Iterator[ast.AST]:
    """Any code outside a function may declare a level. Within one, only a few calls do."""
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            may_declare = False
        case ast.Call(func=ast.Name(id="Kind" | "Declared" | "Since")):
            may_declare = True
        case ast.Call(func=ast.Name(id="RequiredLevel") | ast.Attribute(attr="RequiredLevel")):
            if not (node.args and isinstance(node.args[0], ast.Constant)):
                yield node
        case ast.Name(id="LEVEL" | "OLDEST_LEVEL", ctx=ast.Load()) | ast.Attribute(attr="LEVEL" | "OLDEST_LEVEL"):
            if may_declare:
                yield node
    for child in ast.iter_child_nodes(node):
        yield from _unfixed(child, may_declare=may_declare)


def released_level(changelog: str) -> int:
    """Return the highest level that users' servers may already have."""
    return PREVIOUS.level if f"## {LICTOR_VERSION} (unreleased)" in changelog.splitlines() else LEVEL


def problems(recorded: Mapping[str, int], declared: Mapping[str, int], released: int) -> Iterator[str]:
    """Yield each declaration with which servers of the last release would diverge."""
    advice = f"declare {LEVEL}" if released < LEVEL else "begin a release first; see docs/design/releasing.md"
    for name, level in declared.items():
        before = recorded.get(name)
        if level > LEVEL:
            yield f"{name} has level {level}, which this release does not support: {advice}"
        elif before is None or before > released:
            if level <= released:
                yield f"{name} is new, and level {level} is released: {advice}"
        elif level != before and not (level == 0 and before <= OLDEST_LEVEL):
            yield f"{name} was released with level {before}, and now has {level}"


def current_problems() -> list[str]:
    """Return the `problems` of this checkout."""
    released = released_level((ROOT / "CHANGELOG.md").read_text())
    return list(problems(json.loads(RECORD.read_text()), declarations(), released))


if __name__ == "__main__":
    if found := current_problems():
        sys.exit("\n".join([f"{RECORD} is not updated:", *found]))
    RECORD.write_text(json.dumps(declarations(), indent=1, sort_keys=True) + "\n")
