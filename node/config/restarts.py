"""What a node reads only when it starts, besides its settings: the contents of files, and Consul's other keys.

Everything counts unless its declaration says otherwise. So a reload lists a new key or file as needing a restart,
until someone has marked it with ``RELOADS`` or ``LIVE_FILE``.
"""

import dataclasses
import hashlib
import os
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any, get_type_hints

import msgspec

from node.config.declarations import SETTINGS
from node.config.reader import Setting, split_annotation
from node.config.settings import ClusterConfig, NodeConfig
from node.host.paths import files_at

FILE_BYTES_MAX = 4 << 20
"""Only the beginning of a larger file is compared."""

Snapshot = dict[str, Any]
"""Values by the key that an operator knows them by. They may be secrets."""


def differences(before: Snapshot, after: Snapshot) -> list[str]:
    """Return the keys whose values differ."""
    return sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key))


def named_files(config: ClusterConfig, node: NodeConfig) -> Snapshot:
    """Return digests of the files that the settings name. Blocks on disk I/O."""
    snapshot = {}
    for key, declared in SETTINGS.items():
        # A `Path` is one of the node's own directories, and a table has only labels.
        if not declared.setting.is_live_file and declared.type not in (Path, dict[str, str]):
            name = f"nodes.{node.name}.{declared.key}" if declared.table == "node" else key
            snapshot[name] = _digests(declared.value(config, node))
    return snapshot


def consul_keys(translated: object, kind: type) -> Snapshot:
    """Return the fields of ``kind`` that no reload applies, with the files that they name. Blocks on disk I/O."""
    snapshot: Snapshot = {}
    for name, setting in _fields(kind).items():
        value = getattr(translated, name)
        if setting.reloads or not value:
            continue
        if dataclasses.is_dataclass(value) or isinstance(value, msgspec.Struct):
            parts = consul_keys(value, type(value)).items()
        else:
            parts = {setting.consul or name: [value, [] if setting.is_live_file else _digests(value)]}.items()
        for key, part in parts:
            snapshot.setdefault(key, []).extend([name, *part])  # several fields may come from one key
    return snapshot


@cache
def _fields(kind: type) -> dict[str, Setting]:
    return {name: split_annotation(hint)[1] for name, hint in get_type_hints(kind, include_extras=True).items()}


def _digests(value: object) -> list[bytes]:
    """Return a digest for each absolute path in a value."""
    return [_digest(text) for text in _texts(value) if text.startswith("/")]


def _texts(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _texts(item)


def _digest(path: str) -> bytes:
    """Return a digest of a file, or of a directory's files; empty if it cannot be read. A pipe is left unread."""
    digest = hashlib.sha256()
    try:
        for name in filter(os.path.isfile, files_at(path)):
            with open(name, "rb") as file:
                digest.update(file.read(FILE_BYTES_MAX))
    except OSError:
        return b""
    return digest.digest()
