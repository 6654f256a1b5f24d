"""Determines which node's state a data directory holds.

A node's state is in a subdirectory named after the node. A host may restart under a new name, because its hostname
changed or its container was recreated on the old volume. It must still use the existing state, or it would bootstrap
an empty cluster next to its data. The subdirectory records the name in the node's certificate, which is a server's
Raft ID and never changes.
"""

import logging
import os
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from node.config.file import load_config
from node.config.settings import ClusterConfig, NodeConfig
from node.errors import NodeError
from node.host.data_dir import DataDir
from node.host.directory import HostDirectory, StateDirectory
from node.host.files import sync_directory, write_private
from node.host.paths import exists, is_dir, matching
from node.host.stored_files import read_stored_text

log = logging.getLogger("lictor.node")

_CERTIFIED = "certified-name"
_SECTION = "section"
"""Files stored next to the node ID. The first holds the name in the node's certificate. The second holds the name of
its ``[nodes.NAME]`` section in ``cluster.toml``, if that differs from the node's name.
"""
_LOCK_FILES = ("lock", "agent.pid")
"""The files left by a node that has never started."""
_CONSUL_FILES = ("serf", "raft/raft.db", "raft/wal", "raft/peers.info")
"""Files that identify a Consul data directory."""


class WrongState(NodeError):
    """The data directory holds state that may belong to another node."""

    code = "kept-state"


def certified_name(data_dir: Path) -> str:
    """Return the name in the certificate of the node that owns this data directory, or "" if it is unknown.

    Raises OSError.
    """
    return _read(data_dir, _CERTIFIED)


def store_certified_name(data_dir: Path, name: str) -> None:
    """Store the name in the certificate, durably. Raises OSError."""
    _store(data_dir, _CERTIFIED, name)


def _read(data_dir: Path, file: str) -> str:
    return read_stored_text(data_dir / "agent" / file, "Correct the node's name in it")


def _store(data_dir: Path, file: str, name: str) -> None:
    if _read(data_dir, file) != name:
        write_private(data_dir / "agent" / file, f"{name}\n".encode())


def holds_server(folder: Path) -> bool:
    """Whether a directory holds a server's state."""
    return any(matching(folder, "raft*"))


def states_in(directory: Path, skipped: Collection[str] = ()) -> list[Path]:
    """Return the subdirectories that hold a node's state. The ``skipped`` ones may belong to other users."""
    return [folder for folder in matching(directory, "*") if folder.name not in skipped and _holds_state(folder)]


def _holds_state(folder: Path) -> bool:
    return is_dir(folder / "agent") or is_dir(folder / "raft" / "journal") or exists(folder / "raft-rejoin")


def open_data_dir(config: ClusterConfig, node: NodeConfig) -> DataDir:
    """Open a node's data directory, adopting its state from before a rename. Raises WrongState, DataDirBusy."""
    if node.data_dir.parent == config.data_dir:
        others = config.nodes.keys() - {node.name}
        for section in config.renamed:
            if _holds_state(folder := config.data_dir / section):
                _store(folder, _SECTION, section)  # first, because cluster.toml may keep using the old name
        adopt_state(config.data_dir, node.name, server=node.is_server, others=others)
    if node.is_server and not _holds_state(node.data_dir):
        reject_consul_directory(config.data_dir, node.name)
    data_dir = DataDir(node.data_dir)
    is_new = not exists(data_dir.lock_file)
    data_dir.open(may_be_full=not (is_new or node.is_server))
    if config.is_local and os.path.isfile(config.path):
        files = StateDirectory(node.data_dir)
        with suppress(OSError):  # the node can run without them
            files.cluster_file.write_bytes(os.fsencode(config.path.absolute()))
            if is_new:
                files.removable.touch()
    return data_dir


def load_config_of(path: str | Path, name: str) -> ClusterConfig:
    """Load a ``cluster.toml`` for the node started under this name. Raises ConfigErrors, OSError.

    If the file has no such node, and this host has the state of exactly one of its nodes, that node is used.
    """
    config = load_config(path)
    if name in config.nodes:
        return config
    own = config.data_dir / name
    states = [own] if name and _holds_state(own) else states_in(config.data_dir)
    if len(states) == 1:
        section = _read(states[0], _SECTION) or states[0].name
        if section in config.nodes:
            return load_config(path, {section: name})
    return config


def adopt_state(directory: Path, name: str, *, server: bool, others: Collection[str] = ()) -> None:
    """Ensure that ``directory/name`` holds the state of the node that starts under this name.

    ``others``: other nodes whose state may be in the directory. Raises WrongState if it is unclear which state
    belongs to the node, or if a server would bootstrap a cluster on top of Consul data; DataDirBusy; OSError.
    """
    target = directory / name
    if _holds_state(target):
        return
    states = [folder for folder in states_in(directory, others) if holds_server(folder) == server]
    if len(states) > 1:
        raise WrongState(
            f"{directory} holds the state of {', '.join(folder.name for folder in states)}, but not of {name}: start "
            "the node under its old name, or move the other nodes' directories elsewhere"
        )
    if states:
        _move(states[0], target)


def _move(old: Path, target: Path) -> None:
    lock = DataDir(old)
    lock.open()  # fails if a running node owns this state
    try:
        if not certified_name(old):
            store_certified_name(old, old.name)  # written first, so that a crash cannot lose the name
        for name in _LOCK_FILES:
            (target / name).unlink(missing_ok=True)
        shutil.rmtree(StateDirectory(target).process_records, ignore_errors=True)
        if exists(target):
            target.rmdir()
        old.rename(target)
        sync_directory(target.parent)
    except OSError as error:
        raise WrongState(
            f"cannot move the state of {old.name} to {target.name}: {error.strerror}: {error.filename}"
        ) from None
    finally:
        lock.close()
    log.warning("node %s: this host was previously named %s; keeping its state", target.name, old.name)


def reject_consul_directory(directory: Path, name: str) -> None:
    """Raise WrongState if a server's directory holds Consul's data."""
    if consul_files := [part for part in _CONSUL_FILES if exists(directory / part)]:
        raise WrongState(
            f"{directory} holds Consul data ({', '.join(consul_files)}), which {name} cannot read: choose another "
            "data_dir, and migrate the data with `lictor import`"
        )


def reject_foreign_data(directory: Path, name: str) -> None:
    """Check the directory of a server that is about to bootstrap or join a cluster for the first time.

    Raises WrongState for Consul server data, and for the state of nodes configured by a ``cluster.toml``. Any other
    content is logged.
    """
    if states := states_in(directory):
        raise WrongState(
            f"{directory} holds the state of {', '.join(folder.name for folder in states)}, which was configured by "
            "a cluster.toml: start the node with that file (-config), or choose another data_dir"
        )
    reject_consul_directory(directory, name)
    files = HostDirectory(directory)
    own = (*files.identity, files.servers, files.initial_token, files.join_addresses)
    expected = {"join.token", *(path.name for path in own)}
    if unexpected := [item.name for item in matching(directory, "*") if item.name not in expected]:
        listing = ", ".join(unexpected[:8])
        log.warning("node %s: starting with empty state in %s, which also contains: %s", name, directory, listing)
