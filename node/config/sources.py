"""The sources in Lictor's own format: a ``cluster.toml``, and ``KEY=VALUE`` assignments."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Literal, get_origin

from node.config.declarations import SETTINGS, SHARED, full_key
from node.config.file import EMPTY, config_text, load_tables, node_sections, parse_tables, read_tables
from node.config.local_cluster import node_tables
from node.config.resolve import Configuration, Rank, Source, flattened, resolve
from node.config.toml_text import BadToml, parse_toml
from node.errors import BadRequest
from node.host.directory import Author, HostDirectory
from node.host.paths import exists

JOIN = "copied at the join"
PLACEMENT = "lictor cluster up"
_FIXED = ("cluster.data_dir", "cluster.tls_dir", "node.data_dir", "node.role", "node.join")
"""These decide which state and keys belong to a node, so only its file may have them."""


def read_cluster_file(
    path: Path, name: str, renamed: Mapping[str, str] = EMPTY, placement: Path | None = None
) -> Configuration:
    """Return a node's configuration by its file, and by the ``placement`` of a local cluster. Raises NodeError."""
    text = config_text(path)
    written = parse_tables(text, path)
    tables = node_tables(written, placement, name) if placement else written
    read_tables(tables, path, renamed).node(name)
    values = _values(tables, name, renamed)
    as_written = _values({table: written.get(table, {}) for table in tables}, name, renamed)
    placed = {key: value for key, value in values.items() if as_written.get(key) != value}

    record = HostDirectory(path.parent).copied
    copied = flattened(load_tables(record)) if exists(record) else {}
    learned = {key: value for key, value in values.items() if copied.get(key) == value}
    chosen = {key: value for key, value in values.items() if key not in learned}
    copies = frozenset(SHARED if Author.of(text) is Author.JOIN and not copied else ())
    sources = Source(Rank.LEARNED, JOIN, learned), Source(Rank.CHOSEN, str(path.absolute()), chosen, copies=copies)
    resolved = resolve((*sources, Source(Rank.CHOSEN, PLACEMENT, placed)), name, path, renamed)
    return resolved.with_host_directory(placement.absolute().parent) if placement and placed else resolved


def _values(tables: dict[str, Any], name: str, renamed: Mapping[str, str]) -> dict[str, Any]:
    sections = dict(node_sections(tables["nodes"]))
    if name not in sections:
        sections = {renamed.get(section, section): table for section, table in sections.items()}
    return flattened(tables | {"nodes": sections, "node": sections.get(name, {})})


def assignments(texts: Iterable[str]) -> Source:
    """Return the values of ``-set KEY=VALUE`` flags. Raises BadRequest."""
    values = {}
    for text in texts:
        name, equals, value = text.partition("=")
        key = full_key(name.strip())
        if not equals:
            raise BadRequest(f"-set {key} has no value: write -set {key}=VALUE")
        if key in _FIXED:
            raise BadRequest(f"-set cannot change {key}, which decides what state belongs to this node")
        values[key] = parse_value(key, value.strip())
    return Source(Rank.CHOSEN, "-set", values)


def parse_value(key: str, text: str) -> Any:
    """Parse a value as TOML. A string needs no quotes, and a list of one string no brackets."""
    kind = get_origin(SETTINGS[key].type) or SETTINGS[key].type
    try:
        value = parse_toml(f"value = {text}")["value"]
    except BadToml:
        value = text
    if kind is tuple and isinstance(value, str):
        return [value]
    if kind in (str, Literal) and not isinstance(value, str):
        return text
    return value
