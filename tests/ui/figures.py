"""Finds the web UI's views by following its links, and reads their figures by their markup."""

import re
from typing import NamedTuple
from urllib.parse import parse_qsl, urlsplit

from playwright.async_api import Page, Request

from tests.support.nodes.small_mesh import poll
from tests.ui.guarded import follow_link

BEHIND_BUTTONS = ("/ui/mesh?as=list", "/ui/intentions?q=")
RATIO_MAX = 2.0
"""By which two readings of live traffic may differ."""
_NUMBER = re.compile(r"\d[\d.,]*(?: (?:ms|s|KB|B)\b)?")
_READ = """() => {
  const labelOf = (one) => {
    const row = one.closest("tr[data-key]");
    const cell = one.closest("td, th");
    if (row) return [row.closest("table").ariaLabel, row.dataset.key, cell.cellIndex];
    const around = one.closest("section, aside")?.querySelector("h2, h3, table");
    const item = one.closest("button, li");
    const own = one.closest("dd")?.previousElementSibling ?? item?.querySelector("a, .link") ?? item?.firstChild;
    const kind = one.matches(".badge") && one.textContent.split(",")[0];
    return [around?.ariaLabel ?? around?.textContent, own?.textContent, kind];
  };
  const places = ".figures dd, td.end, .choice button > span, .sides li > span, .badge:is(.passing, .none)";
  return [...document.querySelectorAll(`main :is(${places})`)]
    .filter((one) => one.textContent && one.checkVisibility() && !one.querySelector("time"))
    .filter((one) => !one.closest(".lines, [aria-label='Costliest callers']")) // reading a page changes these
    .map((one) => {
      const state = (one.matches("[data-state]") ? one : one.querySelector("[data-state]"))?.dataset.state;
      return [labelOf(one).filter(Boolean).join(" / "), one.textContent, (state ?? "complete") !== "complete"];
    });
}"""


class Figure(NamedTuple):
    text: str
    is_marked: bool


class Reader:
    """Opens views in a tab, and knows which requests they make."""

    def __init__(self, page: Page) -> None:
        self.page = page
        self.paths: set[str] = set()
        """Those of the API that the current view has requested."""
        self._pending: set[Request] = set()
        self._started = 0
        page.on("request", self._begin)
        page.on("requestfinished", self._end)
        page.on("requestfailed", self._end)

    def _end(self, request: Request) -> None:
        self._pending.discard(request)

    def _begin(self, request: Request) -> None:
        if "wait=" in request.url:
            return
        self._pending.add(request)
        path = urlsplit(request.url).path
        self._started += path not in self.paths
        self.paths |= {path} if path.startswith("/v1/") else set()

    async def open(self, url: str) -> None:
        """Return once the view's responses are drawn, and have caused no further request."""
        self.paths = set()
        await follow_link(self.page, url)

        async def is_quiet() -> bool:
            started = self._started if not self._pending else -1
            await self.page.evaluate("new Promise((done) => requestAnimationFrame(() => setTimeout(done, 100)))")
            return started == self._started

        await poll(is_quiet, bool)

    async def figures(self) -> dict[str, Figure]:
        return {label: Figure(text, is_marked) for label, text, is_marked in await self.page.evaluate(_READ)}

    async def views(self) -> list[str]:
        """Return one address of each form that a link points to."""
        found = {_form_of(url): url for url in BEHIND_BUTTONS}
        waiting = list(BEHIND_BUTTONS)
        while waiting:
            await self.open(waiting.pop(0))
            links = self.page.locator("nav a, main a[href^='/ui/']")
            for url in await links.evaluate_all("all => all.map((one) => one.getAttribute('href'))"):
                if _form_of(url) not in found:
                    found[_form_of(url)] = url
                    waiting.append(url)
        return list(found.values())


def _form_of(url: str) -> tuple[str, ...]:
    parts = urlsplit(url)
    _, _, section, *name = parts.path.split("/")
    return section, "*" * bool(name), *(key for key, _ in parse_qsl(parts.query, keep_blank_values=True))


def unfounded(shown: dict[str, Figure], whole: dict[str, Figure]) -> dict[str, tuple[str, str]]:
    """Return the figures that are neither marked as incomplete, nor equal to those of a complete page."""
    claims = {label: one.text for label, one in shown.items() if not one.is_marked}
    truths = {label: whole[label].text if label in whole else "(none)" for label in claims}
    return {label: (text, truths[label]) for label, text in claims.items() if not _agree(text, truths[label])}


def _agree(first: str, second: str) -> bool:
    """Counts must be equal, and rates close. Latencies vary too much to be compared."""
    if _NUMBER.sub("#", first) != _NUMBER.sub("#", second):
        return False
    for pair in zip(_NUMBER.findall(first), _NUMBER.findall(second), strict=True):
        if " " in pair[0] + pair[1]:
            continue
        low, high = sorted(float(text.replace(",", "")) for text in pair)
        is_rate = "." in pair[0] + pair[1] or "/s" in first or "%" in first
        if high > low * (RATIO_MAX if is_rate else 1):
            return False
    return True
