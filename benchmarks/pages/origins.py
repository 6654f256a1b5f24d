"""Says where the results were measured. The usual setup is stated once, and a section names its exceptions."""

import statistics
from collections.abc import Collection, Mapping
from typing import NamedTuple

from benchmarks.support.results import Result


class Setup(NamedTuple):
    """The machine, the Python and the peers' versions of most results."""

    machine: str
    python: str
    peers: Mapping[str, str]


def usual_setup(results: Collection[Result]) -> Setup:
    """Return the most frequent value of each part. A release of Lictor is a peer only of its own section."""
    names = sorted({name for result in results for name in result.peers} - {"Lictor"})
    peers = {name: statistics.mode(one.peers[name] for one in results if name in one.peers) for name in names}
    machine = statistics.mode(result.machine for result in results)
    return Setup(machine, statistics.mode(result.python for result in results), peers)


def setup_text(usual: Setup) -> str:
    """Describe the usual setup."""
    return f"Machine: {usual.machine}; {usual.python}. Peers: {_versions(usual.peers)}."


def origin_text(result: Result, usual: Setup) -> str:
    """Name a result's release, and how its setup differs from the usual one."""
    peers = {name: version for name, version in result.peers.items() if usual.peers.get(name) != version}
    sentences = [
        f"Release {result.release} ({result.date}, commit {result.commit}).",
        f"Machine: {result.machine}." if result.machine != usual.machine else "",
        f"{result.python}." if result.python != usual.python else "",
        f"Peers: {_versions(peers)}." if peers else "",
        f"The machine was busy: other programs used {result.other_load:g} cores." if result.was_busy else "",
    ]
    return " ".join(filter(None, sentences))


def _versions(peers: Mapping[str, str]) -> str:
    return ", ".join(f"{name} {version}" for name, version in peers.items())
