"""The name of a node whose configuration sets none."""

import os
from collections.abc import Callable
from pathlib import Path

from node.host.directory import HostDirectory


def short_hostname(hostname: str) -> str:
    """Return the part before the first dot, which was the default name up to 0.5.0."""
    return hostname.partition(".")[0]


def default_node_name(hostname: str, data_dir: Path, exists: Callable[[Path], bool] = os.path.exists) -> str:
    """Return the hostname, unless the agent's data directory belongs to a node with the short hostname."""
    short = short_hostname(hostname)
    states = HostDirectory(data_dir).states
    if exists(states / hostname):
        return hostname
    if exists(states / short) or exists(HostDirectory(data_dir).tls / f"{short}.pem"):
        return short
    return hostname
