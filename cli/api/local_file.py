"""Finds the ``cluster.toml`` of a local cluster whose nodes were started with ``lictor agent``."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from node.config.file import load_config
from node.config.settings import ClusterConfig
from node.errors import NodeError
from node.host.directory import StateDirectory
from node.host.paths import matching
from raftstate.model.values.input_warnings import WarningsTo

FILE_NAME = "cluster.toml"


def stored_nodes(config: ClusterConfig) -> list[Path]:
    """Return the nodes' data directories that are not empty."""
    return [node.data_dir for node in config.nodes.values() if any(matching(node.data_dir, "*"))]


def find_config(directory: Path, *, is_default: bool) -> ClusterConfig | None:
    """Return the cluster that has data in a directory. For the default one, ``./cluster.toml`` may have it anywhere.

    Data of another user does not count, because those nodes would receive this user's token.
    """
    for file in candidate_files(directory):
        with suppress(NodeError, OSError), WarningsTo(lambda text: None):
            config = load_config(file)
            states = stored_nodes(config)
            is_own = {state.stat().st_uid for state in states} == {os.geteuid()}
            is_inside = any(state.resolve().is_relative_to(directory.resolve()) for state in states)
            if config.is_local and is_own and (is_inside or (is_default and file == Path(FILE_NAME))):
                return config
    return None


def candidate_files(directory: Path) -> Iterator[Path]:
    """Yield the files with which a directory's nodes may have been started, the most likely first."""
    files = []
    for state in sorted(directory.glob("*/")):
        with suppress(OSError):
            files.append(Path(os.fsdecode(StateDirectory(state).cluster_file.read_bytes())))
    for file in dict.fromkeys((*files, Path(FILE_NAME), directory.parent / FILE_NAME)):
        if os.path.isfile(file) and file.stat().st_uid in (0, os.geteuid()):
            yield file
