"""Clients of an Envoy that detect when their calls are closed."""

import contextlib
import http.client
import json
import re
import socket
import ssl
import threading
import time
from functools import partial

from tests.support.envoy.sidecars import (
    GREETING,
    TIMEOUT_S,
    Line,
    envoy_admin,
)
from tests.support.nodes.processes import Mesh
from tests.support.promises import Since, wait_until

ENDED_S = 2.5
"""A connection ends within Envoy's drain time, 1 s, and what the push takes."""


class Busy:
    """A connection with continuous traffic."""

    def __init__(self, address: str) -> None:
        self.line = Line(address)
        self.ended_at = 0.0
        self.exchanges = 0
        self.answered_by = b""
        self._stop = False
        assert self.line.hear() == GREETING
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stop:
            answer = self.line.ask(b"%d\n" % self.exchanges)
            if not answer.endswith(b" %d\n" % self.exchanges):
                self.ended_at = time.monotonic()
                return
            self.answered_by = answer.split()[0]
            self.exchanges += 1
            time.sleep(0.03)

    def close(self) -> None:
        self._stop = True
        self._thread.join(TIMEOUT_S)
        self.line.close()


def ends(one: Busy | Stream, since: Since) -> None:
    """Wait for a connection to close soon after a revocation at ``since``."""
    wait_until(lambda: one.ended_at, TIMEOUT_S, explain=lambda: "it goes on")
    since.took(ENDED_S, "the withdrawal", at=one.ended_at)


def untouched(mesh: Mesh, envoy: str, *lines: Busy) -> None:
    """Wait until an Envoy has finished closing connections, and check that these ones are still open."""
    replacements = _replacements(mesh, envoy)
    for gauge in ("total_listeners_warming", "total_listeners_draining", "total_filter_chains_draining"):
        wait_until(partial(stat, mesh, envoy, f"listener_manager.{gauge}"), TIMEOUT_S, equals=0)
    counts = [one.exchanges for one in lines]
    wait_until(
        lambda: all(one.exchanges > n + 5 for one, n in zip(lines, counts, strict=True)),
        TIMEOUT_S,
        explain=lambda: ([one.ended_at for one in lines]),
    )
    assert _replacements(mesh, envoy) == replacements, "a listener was replaced, and all connections with it"


def _replacements(mesh: Mesh, envoy: str) -> int:
    """Count the updates of listeners that were not in place. Before Envoy's workers start, that is each update."""
    text = envoy_admin(mesh, envoy, "stats?filter=^listener_manager.listener_")
    counts = dict(re.findall(r"\.listener_(\w+): (\d+)", text))
    return int(counts["modified"]) - int(counts["in_place_updated"])


def stat(mesh: Mesh, envoy: str, name: str) -> int:
    text = envoy_admin(mesh, envoy, f"stats?filter=^{re.escape(name)}$")
    return int(text.rpartition(": ")[2])


def chains(mesh: Mesh, envoy: str) -> set[str]:
    """Return the callers that have their own filter chain on an Envoy's public listener."""
    dump = json.loads(envoy_admin(mesh, envoy, "config_dump?resource=dynamic_listeners"))
    states = [one["active_state"]["listener"] for one in dump["configs"] if one["name"] == "public"]
    return {chain["name"].rpartition(" #")[0] for one in states for chain in one["filter_chains"]}


def answer(stream: ssl.SSLSocket) -> bytes:
    """Return an echo, which is empty if the connection is closed."""
    heard = b""
    with contextlib.suppress(OSError):
        stream.sendall(b"hello\n")
        while not heard.endswith(b"hello\n") and (data := stream.recv(99)):
            heard += data
    return heard.removeprefix(GREETING)


class Stream:
    """A streaming response."""

    def __init__(self, address: str, path: str) -> None:
        host, _, port = address.partition(":")
        self.ended_at = 0.0
        self.exchanges = 0
        self._connection = http.client.HTTPConnection(host, int(port), timeout=TIMEOUT_S)
        self._connection.request("GET", path)
        self._answer = self._connection.getresponse()
        assert self._answer.status == 200
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        with contextlib.suppress(OSError, http.client.HTTPException):
            while self._answer.read(1):
                self.exchanges += 1
        self.ended_at = time.monotonic()

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._connection.sock.shutdown(socket.SHUT_RDWR)
        self._thread.join(TIMEOUT_S)
        self._connection.close()
