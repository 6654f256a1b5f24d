"""Real clients get through each outage at least as well as with Consul, and as with the last release.

Both sides have the same outage at the same time. ``pytest -s`` prints the table. Consul 1.7 cannot configure a
current Envoy, so its built-in proxy stands in there.
"""

import math
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.nodes.dev_agent import LICTOR
from tests.support.nodes.processes import need
from tests.support.nodes.released import command, released
from tests.support.outages.clients import CLIENTS, TRAEFIK, VAULT, Client, Envoy, Sidecar
from tests.support.outages.site import CONSUL, OUTAGES, Site, await_writes
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = [
    pytest.mark.external,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not (CONSUL and VAULT and TRAEFIK), reason="needs Consul, Vault and Traefik"),
]

NOTICE_S = 40.0
PROBE_S = 0.25
MARGIN_S = 5.0
"""One retry of ``consul watch``. A smaller difference depends on when a client's timer happens to fire."""
Outage = Callable[[Site], None]


class Cell(NamedTuple):
    has_survived: bool
    interrupted_s: float
    """For how long its calls or lookups failed during the outage."""
    noticed_s: float
    """From the first change after the outage. It is 0 for a holder that has already given up its lock."""

    def is_clearly_worse(self, other: Cell) -> bool:
        if self.has_survived != other.has_survived:
            return other.has_survived
        return self.interrupted_s > other.interrupted_s + MARGIN_S or self.noticed_s > other.noticed_s + MARGIN_S

    def __str__(self) -> str:
        state = "survived" if self.has_survived else "gave up"
        return f"{state:8}  failed {self.interrupted_s:4.1f} s  change {self.noticed_s:4.1f} s"


def clients_of(site: Site) -> list[Client]:
    (port,) = free_ports(1)
    pages = site.directory / "pages"
    pages.mkdir()
    for name in ("index.html", "first", "second"):
        (pages / name).write_text(name)
    site.run("app", sys.executable, "-m", "http.server", str(port), "-b", "127.0.0.1", "-d", str(pages))
    return [kind(site, port) for kind in CLIENTS if site.is_lictor or kind is not Envoy]


def start(client: Client) -> None:
    client.start()
    wait_until(client.works, what=f"{client.name} in {client.site.directory}")
    assert not client.has_seen_change(), client.name


def observe(client: Client, recovered: threading.Event) -> Cell:
    interrupted_s = 0.0
    probed_at = time.monotonic()
    while not recovered.wait(PROBE_S):
        if not client.works():
            interrupted_s += time.monotonic() - probed_at
        probed_at = time.monotonic()
    has_survived = client.has_survived()
    changed_at = time.monotonic()
    client.change()
    noticed_s = math.inf
    with suppress(AssertionError):
        wait_until(client.has_seen_change, NOTICE_S)
        noticed_s = time.monotonic() - changed_at
    return Cell(has_survived, interrupted_s, noticed_s)


def measure(outage: Outage, clients: list[Client]) -> dict[str, Cell]:
    site = clients[0].site
    recovered = threading.Event()
    with ThreadPoolExecutor(len(clients)) as pool:
        cells = {client.name: pool.submit(observe, client, recovered) for client in clients}
        try:
            outage(site)
            await_writes(site.server)
        finally:
            recovered.set()
    return {name: cell.result() for name, cell in cells.items()}


def compare(directory: Path, outage: Outage, peer_name: str, peer_program: Sequence[str]) -> None:
    need("psql", "envoy")
    with (
        Site(directory / "lictor", LICTOR, OUTAGES[outage]) as lictor,
        Site(directory / "peer", peer_program, OUTAGES[outage]) as peer,
        ThreadPoolExecutor(4) as pool,
    ):
        list(pool.map(Site.up, (lictor, peer)))
        groups = [clients_of(peer), clients_of(lictor)]
        list(pool.map(start, groups[0] + groups[1]))
        theirs, ours = pool.map(lambda clients: measure(outage, clients), groups)
    theirs.setdefault(Envoy.name, theirs[Sidecar.name])
    print(f"\n{outage.__name__:30} | {'Lictor':38} | {peer_name}")
    for name, cell in ours.items():
        print(f"{name:30} | {cell} | {theirs[name]}")
    assert [name for name, cell in ours.items() if cell.is_clearly_worse(theirs[name])] == []
    assert [name for name, cell in ours.items() if cell.noticed_s == math.inf] == []


@pytest.mark.parametrize("outage", OUTAGES)
def test_no_client_does_clearly_worse_than_with_consul(tmp_path: Path, outage: Outage) -> None:
    compare(tmp_path, outage, "Consul", [CONSUL])


@pytest.mark.parametrize("outage", OUTAGES)
def test_no_client_does_clearly_worse_than_with_the_last_release(tmp_path: Path, outage: Outage) -> None:
    compare(tmp_path, outage, "The last release", command(released(), "-m", "cli"))
