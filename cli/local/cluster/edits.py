"""What the user has edited in a cluster's file, or in its mesh files, since ``cluster up -config`` applied them."""

import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from cli.errors import UsageError
from cli.local.cluster.layout import Layout, tables_of
from cli.local.cluster.members import deleted_nodes
from cli.local.cluster.workloads import workloads_of
from cli.terminal.input.files import files_in
from node.config.local_cluster import WORKLOAD_TABLES, Tables, nodes_in


def digests(layout: Layout) -> dict[str, str]:
    """Return a digest of each table, such as ``[services.api]``, and of each mesh file by its absolute path."""
    parts = table_digests(tables_of(layout.config))
    for file in _mesh_files(layout):
        with suppress(OSError):
            parts[os.path.abspath(file)] = hashlib.sha256(file.read_bytes()).hexdigest()
    return parts


def table_digests(file: Tables) -> dict[str, str]:
    """Return the `digests` of a file's tables."""
    parts: dict[str, bytes] = {}
    for key, value in file.items():
        if key == "nodes":
            tables = {f"{key}.{name}": table for name, table in nodes_in(value)}
        elif key in ("services", "gateways"):
            tables = {f"{key}.{name}": table for name, table in value.items()}
        else:
            tables = {key: value}
        parts |= {f"[{name}]": msgspec.json.encode(table, order="sorted") for name, table in tables.items()}
    return {name: hashlib.sha256(content).hexdigest() for name, content in parts.items()}


def _mesh_files(layout: Layout) -> Iterator[Path]:
    for path in map(Path, layout.place(layout.config, layout.placement).workloads.mesh_files):
        with suppress(UsageError):  # it cannot be read
            yield from files_in(path, ()) if os.path.isdir(path) else [path]


def edited_parts(layout: Layout) -> list[str]:
    """Return the tables and the mesh files that were added, changed or deleted."""
    record = layout.record
    edited = {f"[nodes.{name}]" for name in deleted_nodes(layout)}
    if record is not None and record.applied is not None:
        edited |= {name for name, _ in digests(layout).items() ^ record.applied.items()}
    elif record is not None:  # up to 0.10.0, or it has never been applied
        declared = workloads_of(layout.place(layout.config, record.placement), record.placement)
        differing = (
            item for item in (*declared, *record.workloads) if (item in declared) != (item in record.workloads)
        )
        edited |= {f"[{item.role}s.{item.service}]" for item in differing if item.role != "proxy"}
    return [name if name.startswith("[") else os.path.relpath(name) for name in sorted(edited)]


def is_workload(part: str) -> bool:
    """Whether one of the `edited_parts` declares services, gateways or the mesh, rather than the nodes' settings."""
    return not part.startswith("[") or part.strip("[]").partition(".")[0] in WORKLOAD_TABLES
