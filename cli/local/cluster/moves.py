"""Projects that were moved or copied. Their record still names the old file, which points to the old data."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from cli.api.local_file import stored_nodes
from cli.api.other_clusters import pid_file_of
from cli.errors import CliError, UserFacingError
from cli.local.cluster.edits import table_digests
from cli.local.cluster.layout import Layout
from cli.local.cluster.ownership import shares_claim
from cli.local.cluster.processes import Process
from cli.local.cluster.record import Record
from node.config.local_cluster import Tables
from node.host.data_dir import DataDir
from node.host.directory import StateDirectory
from node.host.files import is_same_file
from node.host.paths import exists
lazy from node.config.settings import ClusterConfig


class IsCopy(CliError):
    """A directory is a copy, and acting on it would affect the cluster of the original."""

    def __init__(self, layout: Layout, original: Layout) -> None:
        super().__init__(
            f"{layout.directory} comes from {original.directory}, and still refers to that cluster's data. "
            f"To start it from here: {layout.command_to_move()}"
        )
        self.original = original


class IsOthersNode(CliError):
    """A node with this file's ``data_dir`` is running, but belongs to another project."""


def require_no_copy(layout: Layout, config: ClusterConfig) -> None:
    """Raise `IsCopy` if a directory's record points to the data of the directory that it was copied from."""
    record = layout.record
    if record is None or _holds_data(layout, config):
        return
    for origin in map(Layout, _origins(layout, record, config)):
        if is_same_file(origin.directory, layout.directory):
            continue
        has_record = os.path.exists(origin.record_file)
        has_original = has_record and (record.directory or _has_copied_file(layout, origin, config))
        if has_original or _has_copied_data(layout, origin, config):
            raise IsCopy(layout, origin)


def require_own_node(layout: Layout, config: ClusterConfig, name: str) -> None:
    """Raise `IsOthersNode` if a running node belongs to another project's file, which names the same ``data_dir``."""
    data_dir = config.nodes[name].data_dir
    file = _last_file(data_dir)
    if file in (None, layout.config.resolve(), config.path.resolve()) or _holds_data(layout, config):
        return
    if file is not None and exists(file):  # otherwise the project was moved
        raise IsOthersNode(
            f"{name} runs with the data in {data_dir}, but was started from another file, {file}. Nothing was "
            "changed. Run the command in that project, or give this one its own data_dir"
        )


def _holds_data(layout: Layout, config: ClusterConfig) -> bool:
    """Whether the data of all nodes is inside the cluster's directory."""
    here = layout.directory.resolve()
    return all(node.data_dir.resolve().is_relative_to(here) for node in config.nodes.values())


def _origins(layout: Layout, record: Record, config: ClusterConfig) -> Iterator[Path]:
    """Yield the directory in which a record was written. Up to 0.12.0, yield those in which it may have been."""
    if record.directory:
        yield Path(record.directory)
        return
    for node in config.nodes.values():
        if (process := Process.using(node.data_dir)) and (pid_file := pid_file_of(process.pid)):
            yield pid_file.parents[1]
    yield layout.config.parent.resolve() / layout.directory.resolve().name


def _twin(path: Path, layout: Layout, origin: Layout) -> Path:
    """Return where a copy of the origin's project has one of its paths."""
    return layout.directory.resolve() / os.path.relpath(path.resolve(), origin.directory)


def _has_copied_file(layout: Layout, origin: Layout, config: ClusterConfig) -> bool:
    """Whether the cluster's file exists a second time. If it differs, both directories must claim a node's data."""
    twin = _twin(layout.config, layout, origin)
    with suppress(OSError):
        if twin.samefile(layout.config):
            return False
        if twin.read_bytes() == layout.config.read_bytes():
            return True
        return any(shares_claim(layout, origin, node.data_dir) for node in config.nodes.values())
    return False


def _has_copied_data(layout: Layout, origin: Layout, config: ClusterConfig) -> bool:
    """Whether a node's data exists a second time."""
    for node in config.nodes.values():
        twin = _twin(node.data_dir, layout, origin)
        if not is_same_file(twin, node.data_dir) and _last_file(twin) == layout.config.resolve():
            return True
    return False


def _last_file(data_dir: Path) -> Path | None:
    """Return the ``cluster.toml`` with which a node has last run."""
    with suppress(OSError):
        return Path(os.fsdecode(StateDirectory(data_dir).cluster_file.read_bytes())).resolve()
    return None


def _is_copy(layout: Layout) -> bool:
    try:
        require_no_copy(layout, layout.usable().load())
    except UserFacingError as error:
        return isinstance(error, IsCopy)
    return False


def has_moved(layout: Layout, file: Path, tables: Tables, config: ClusterConfig) -> bool:
    """Whether a file is the recorded one after a move or in a copy.

    It must have the same name and the nodes' data, and belong to the same project.
    """
    record = layout.record
    if record is None or file.name != layout.config.name:
        return False
    if file.resolve() == layout.config.resolve():
        return _is_copy(layout)  # only the cluster's directory was copied
    data_dirs = [node.data_dir for name, node in config.nodes.items() if name in layout.started_nodes]
    if (layout.started_nodes and not data_dirs) or not set(data_dirs) <= set(stored_nodes(config)):
        return False
    is_other_project = any(_last_file(data_dir) == file.resolve() for data_dir in data_dirs)
    has_brought_data = bool(data_dirs) and _locates_data(layout, config) and not is_other_project
    if not (has_brought_data or _has_same_place(layout, record, file) or _has_same_tables(record, tables)):
        return False
    if (record.directory and not is_same_file(Path(record.directory), layout.directory)) or _is_copy(layout):
        return True
    if _holds_data(layout, config) and os.path.exists(layout.config.parent):
        return False  # any file would resolve to this data, and the project's folder is still there
    return not (os.path.exists(layout.config) or is_other_project)


def _locates_data(layout: Layout, config: ClusterConfig) -> bool:
    """Whether the file decides where the data is. Otherwise the cluster's directory supplies it to any file."""
    return not (layout.placement.has_own_data and is_same_file(config.data_dir, layout.directory / "data"))


def _has_same_place(layout: Layout, record: Record, file: Path) -> bool:
    """Whether a file has the path of the recorded one, relative to the cluster's directory."""
    return bool(record.directory) and is_same_file(file, _twin(layout.config, layout, Layout(Path(record.directory))))


def _has_same_tables(record: Record, tables: Tables) -> bool:
    """Whether a file declares what was last applied."""
    applied = {name: digest for name, digest in (record.applied or {}).items() if name.startswith("[")}
    return record.applied is not None and applied == table_digests(tables)


def require_stopped(layout: Layout, config: ClusterConfig) -> None:
    """Raise UserFacingError if a moved cluster still runs with its old paths, or a copy's original uses its data."""
    if layout.is_running():
        raise CliError(
            f"the project was moved while its cluster ran. First: lictor cluster down{layout.dir_argument}"
        )
    for node in config.nodes.values():
        if (process := Process.using(node.data_dir)) and (pid_file := pid_file_of(process.pid)):
            owner = Layout(pid_file.parents[1])
            raise CliError(
                f"the cluster in {owner.directory} uses {node.data_dir}. "
                f"First: lictor cluster down{owner.dir_argument}"
            )
        if DataDir(node.data_dir).is_locked():  # unlike a pid, a lock is visible from another pid namespace
            raise CliError(
                f"nothing was changed, because {node.name} still runs with {node.data_dir}, perhaps in a container. "
                "First stop the cluster where it was started"
            )


def moved_record(record: Record, file: Path) -> Record:
    """Return a record with the new place of its file, and of the services' directories that have moved with it."""
    old_root = Path(os.path.normpath(record.config))
    new_root = Path(os.path.abspath(file))
    while old_root.name and old_root.name == new_root.name:
        old_root = old_root.parent
        new_root = new_root.parent

    def moved(directory: str) -> str:
        old = Path(os.path.normpath(directory))
        if old.is_relative_to(old_root) and os.path.isdir(new := new_root / old.relative_to(old_root)):
            return str(new)
        return directory

    added = record.placement.added_services.items()
    services = {name: table | {"directory": moved(table["directory"])} for name, table in added}
    return replace(
        record,
        config=str(file.absolute()),
        workloads=tuple(replace(workload, directory=moved(workload.directory)) for workload in record.workloads),
        placement=replace(record.placement, added_services=services),
    )
