"""Compares two recordings of a subject, through its table of differences."""

import copy
import importlib
import json
import pkgutil
import re
import subprocess
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.consul import outputs
from tests.support.nodes.dev_agent import LICTOR

Recording = dict[str, Any]
"""By the name of a case: what the program has sent, as JSON. Placeholders replace ports, IDs and times."""

_ABSENT = "(absent)"


class Deliberate(NamedTuple):
    """A row of the table of differences."""

    text: str
    """What Lictor does, as Markdown for the manual."""
    reason: str
    cases: str = ""
    """Matches the whole name of each case that ``rule`` gets. Empty if no recording shows the row."""
    rule: Callable[[Any], Any] | None = None
    """Computes Lictor's exact output from Consul's, which it may modify. It never sees Lictor's."""


class Subject(NamedTuple):
    name: str
    record: Callable[[Sequence[str], Path], Recording]
    """Gets a program and an empty directory. Both programs are recorded at the same time, in two threads."""
    deliberate: tuple[Deliberate, ...] = ()
    """The differences from current Consul. The manual lists them."""
    only_in_old_consul: tuple[Deliberate, ...] = ()
    """Where Lictor follows current Consul, and so differs from 1.7. These rows apply first. Each reason names a
    place in Consul's source."""


def subjects() -> list[Subject]:
    """Return the ``SUBJECT`` of each module of this package that has one."""
    names = [module.name for module in pkgutil.iter_modules(outputs.__path__)]
    modules = [importlib.import_module(f"{outputs.__name__}.{name}") for name in names]
    return [module.SUBJECT for module in modules if hasattr(module, "SUBJECT")]


def compare(subject: Subject, consul: str, directory: Path) -> list[str]:
    """Record both programs, and describe each difference that the table does not predict."""
    is_old = "Consul v1.7." in subprocess.check_output([consul, "version"], text=True)
    with ThreadPoolExecutor(2) as threads:
        reference = threads.submit(_record, subject, [consul], directory / "consul")
        actual = threads.submit(_record, subject, LICTOR, directory / "lictor")
    table = subject.only_in_old_consul + subject.deliberate if is_old else subject.deliberate
    return differences(reference.result(), actual.result(), table)


def differences(reference: Recording, actual: Recording, table: Sequence[Deliberate]) -> list[str]:
    """Describe where ``actual`` differs from what the table makes of ``reference``, and each needless rule."""
    expected = copy.deepcopy(reference)
    found = []
    for row in table:
        if row.rule is None:
            continue
        before = copy.deepcopy(expected)
        for case in expected:
            if re.fullmatch(row.cases, case):
                expected[case] = row.rule(expected[case])
        if expected == before:
            found.append(f"this row changes nothing: {row.text}")
    return [*found, *_mismatches("", expected, actual)]


def _record(subject: Subject, program: Sequence[str], directory: Path) -> Recording:
    directory.mkdir()
    text = json.dumps(subject.record(program, directory), indent=1)
    (directory / "recording.json").write_text(text)
    return dict(json.loads(text))


def _mismatches(place: str, expected: Any, actual: Any) -> Iterator[str]:
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key in {**expected, **actual}:
            yield from _mismatches(f"{place}/{key}", expected.get(key, _ABSENT), actual.get(key, _ABSENT))
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for position, pair in enumerate(zip(expected, actual, strict=True)):
            yield from _mismatches(f"{place}/{position}", *pair)
    elif expected != actual:
        yield f"{place}: expected {json.dumps(expected)}, but got {json.dumps(actual)}"
