"""The output of ``consul snapshot inspect``: a snapshot's metadata and its size by record type."""

from typing import Any

from cli.terminal.output import echo, one_line, print_json
lazy from raftstate.state.snapshot import rows_in
lazy from raftstate.storage.snapshot_format import SnapshotHeader

_UNITS = ("B", "KB", "MB", "GB", "TB")
_VERSION = 1
"""The version of the archive format."""


class Contents:
    """Counts the rows of each table and their bytes, from the chunks of a snapshot."""

    def __init__(self) -> None:
        self.tables: dict[str, tuple[int, int]] = {}

    def count(self, chunk: bytes) -> None:
        """Add one chunk to the counts."""
        name, rows = rows_in(chunk)
        if rows:
            count, size = self.tables.get(name, (0, 0))
            self.tables[name] = count + rows, size + len(chunk)


def print_consul_snapshot(header: SnapshotHeader, size: int, contents: Contents, *, as_json: bool) -> None:
    """Print a snapshot's metadata and its size by record type, as a table or as JSON."""
    meta: dict[str, Any] = {
        "ID": f"{header.term}-{header.index}-{int(header.created * 1000)}",
        "Size": size,
        "Index": header.index,
        "Term": header.term,
        "Version": _VERSION,
    }
    tables = sorted(contents.tables.items(), key=lambda item: (-item[1][1], item[0]))
    total = sum(size for _, (_, size) in tables)
    if as_json:
        stats = [{"Name": name, "Sum": size, "Count": count} for name, (count, size) in tables]
        print_json({"Meta": meta, "Stats": stats, "StatsKV": None, "TotalSize": total, "TotalSizeKV": 0})
        return
    separator = ("----", "----", "----")
    rows = [
        ("Type", "Count", "Size"),
        separator,
        *((name, count, _format_bytes(size)) for name, (count, size) in tables),
    ]
    rows += [separator, ("Total", "", _format_bytes(total))]
    for name, value in meta.items():
        echo(f" {name:<12}{value}")
    echo("")
    width = max(len(name) for name, *_ in rows) + 6
    for name, count, formatted_size in rows:
        echo(f" {one_line(name):<{width}}{count:<12}{formatted_size}".rstrip())


def _format_bytes(size: int) -> str:
    """Return a number of bytes as Consul writes it: 512B, 1.5KB."""
    value = float(size)
    unit = 0
    while value >= 1024 and unit < len(_UNITS) - 1:
        value = value / 1024
        unit = unit + 1
    return f"{value:.1f}".removesuffix(".0") + (_UNITS[unit] if size else "")
