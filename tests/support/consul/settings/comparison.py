"""Runs rows on one product: at the first start, after a restart with the other values, and after reloads."""

import re
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from node.config.resolve import flattened
from tests.support.consul.agent_files import agent_of
from tests.support.consul.settings.row import Product, Row, Run
from tests.support.consul.settings.site import QUIET_S, Contents, Site, nested
from tests.support.nodes.agent_process import LICTOR
from tests.support.promises import PATIENCE_S, wait_until

FIRST = 0
SECOND = 1
EVENT_PATIENCE_S = 20.0
"""It is below the long timeouts of the table, and below Consul's default lifetime of a cached token."""


def mismatches(run: Run, program: Sequence[str], directory: Path, *, is_old: bool = False) -> list[str]:
    """Describe each result that is not the table's."""
    with closing(Site(program, directory, is_old=is_old)) as site:
        site.add_peers()
        for name, config in run.others.items():
            site.add_other(name, config)
        return list(_Play(run, site).steps())


class _Play:
    def __init__(self, run: Run, site: Site) -> None:
        self._run = run
        self._site = site
        self._product = Product.LICTOR if site.program == LICTOR else Product.CONSUL
        self._rows = [row for row in run.rows if row.in_old_consul or not site.is_old]
        self._chosen: dict[str, Any] = {}

    def steps(self) -> Iterator[str]:
        rows = self._rows
        self._choose(rows, FIRST)
        self._site.start()
        self._run.prepare(self._site)
        yield from self._check("at the first start", [(row, FIRST) for row in rows])

        self._site.stop()
        self._choose(rows, SECOND)
        self._site.start()
        yield from self._check("after a restart", [(row, self._after_restart(row)) for row in rows])
        yield from self._missing_warnings()

        files = [row for row in rows if isinstance(row.values[FIRST], Contents)]
        yield from self._reload("after a reload with only other contents", files)
        yield from self._reload("after a reload", [row for row in rows if row not in files])

    def _choose(self, rows: list[Row], position: int) -> None:
        self._chosen |= {row.key: row.values[position] for row in rows}
        newer = {} if self._site.is_old else self._run.newer
        self._site.configure({**self._run.config, **newer, **self._chosen})

    def _results(self, row: Row) -> tuple[Any, Any]:
        return row.lictor if row.lictor and self._product is Product.LICTOR else row.results

    def _after_restart(self, row: Row) -> int:
        return FIRST if self._product in row.keeps_first else SECOND

    def _reloads(self, row: Row) -> bool:
        return self._product in row.reloads or (self._site.is_old and row.old_consul_reloads)

    def _reload(self, step: str, rows: list[Row]) -> Iterator[str]:
        if not rows:
            return
        self._choose(rows, FIRST)
        reply = self._site.call("PUT", "agent/reload")
        assert reply.status == 200, reply.text
        applied = [row for row in rows if self._reloads(row)]
        others = [row for row in rows if row not in applied]
        if self._product is Product.LICTOR:
            yield from self._unlisted(others, reply.headers.get("X-Lictor-Need-Restart", ""))
        yield from self._check(step, [(row, FIRST) for row in applied])
        yield from self._check(step, [(row, self._after_restart(row)) for row in others])

    def _unlisted(self, rows: list[Row], listed: str) -> Iterator[str]:
        """A reload may name Consul's key, or a setting that comes from it."""
        names = {re.sub(r"^nodes\.[^.]+", "node", name.strip()) for name in listed.split(",")}
        for row in rows:
            has_no_effect = self._results(row)[FIRST] == self._results(row)[SECOND]
            if not (
                has_no_effect
                or row.is_only_for_joining
                or Product.LICTOR in row.keeps_first
                or names & self._names_of(row.key)
            ):
                yield f"{row.key} is not applied by a reload, which lists only {listed!r}"

    def _names_of(self, key: str) -> set[str]:
        """Return a key, and the settings that change with it."""
        running = self._site.running
        before = flattened(agent_of(nested(running)).tables)
        after = flattened(agent_of(nested(running | {key: self._site.written[key]})).tables)
        return {key, *(name for name in before | after if before.get(name) != after.get(name))}

    def _check(self, step: str, expected: list[tuple[Row, int]]) -> Iterator[str]:
        """Only the first failure gets the full time, so that several take little longer than one."""
        patience_s = PATIENCE_S
        for row, position in expected:
            result = self._results(row)[position]
            self._site.window_s = EVENT_PATIENCE_S if result else QUIET_S
            try:
                wait_until(
                    lambda row=row: row.request(self._site),
                    patience_s,
                    equals=result,
                    ignoring=(OSError, LookupError),
                )
            except AssertionError as error:
                patience_s = 2
                yield f"{row.key}, {step}: {error}"

    def _missing_warnings(self) -> Iterator[str]:
        if self._product is Product.CONSUL:
            return
        lines = self._site.log.read_text().splitlines()
        for row in self._rows:
            label = "not needed" if row.is_noted else "warning"
            if row.lictor and not any(row.key in line and label in line.lower() for line in lines):
                yield f"{row.key} differs from Consul without a warning"
