"""The feature level of each command, table, field, kind, setting and rule, and the record of those levels.

    python -m tests.support.state.declared_levels

records the current declarations, unless a new one has a level that is released.
"""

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
    found |= {f"table {table.name}": table.since_level for table in families.family_tables()}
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


def released_level(changelog: str) -> int:
    """Return the highest level that users' servers may already have."""
    is_dated = re.search(rf"^## {re.escape(LICTOR_VERSION)} \(\d", changelog, re.MULTILINE)
    return LEVEL if is_dated else PREVIOUS.level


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
