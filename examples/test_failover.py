"""A chaos test to copy: no acknowledged write is lost when the leader is killed repeatedly.

It needs pytest, and ``lictor`` on the PATH. Run it with ``pytest examples/test_failover.py``.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

ROUNDS = 3


class Cluster:
    """A cluster on this machine, with ports of its own."""

    def __init__(self, directory: Path) -> None:
        self.directory = str(directory)

    def nodes(self, verb: str, *words: str) -> str:
        """Run ``lictor cluster``, which starts, kills, pauses and partitions nodes; return what it printed."""
        return _run("cluster", verb, *words, "-dir", self.directory)

    def status(self) -> list[dict[str, Any]]:
        """Return each node with its state, its Raft role and its address."""
        done = subprocess.run(  # without check: the exit code is 1 while a node is dead
            ["lictor", "cluster", "status", "-json", "-dir", self.directory], stdout=subprocess.PIPE, check=False
        )
        found: list[dict[str, Any]] = json.loads(done.stdout)
        return found

    def ask(self, node: str, *words: str) -> str:
        """Run any command against a node; one that does not succeed fails the test."""
        address = next(one["http"] for one in self.status() if one["name"] == node)
        return _run(*words, "-http-addr", address, "-wait", "30s")


def _run(*words: str) -> str:
    return subprocess.run(["lictor", *words], stdout=subprocess.PIPE, text=True, check=True).stdout


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    made = Cluster(tmp_path_factory.mktemp("cluster"))
    made.nodes("up", "-servers", "3", "-clients", "1", "-port-offset", "auto")
    yield made
    made.nodes("down")


def test_no_write_is_lost_when_the_leader_is_killed(cluster: Cluster) -> None:
    for number in range(ROUNDS):
        cluster.ask("client-1", "kv", "put", f"order/{number}", "paid")
        cluster.nodes("kill", "leader")
        assert cluster.ask("client-1", "kv", "get", f"order/{number}").strip() == "paid"
        cluster.nodes("up")  # starts the stopped nodes, and waits until they are ready

    written = [f"order/{number}" for number in range(ROUNDS)]
    for node in ("client-1", "server-1", "server-2", "server-3"):
        assert cluster.ask(node, "kv", "get", "-keys", "order/").split() == written
