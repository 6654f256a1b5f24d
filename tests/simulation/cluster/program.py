"""Loads Lictor onto the simulated operating system, and runs its command line there."""

import datetime
import errno
import importlib
import sys
from collections.abc import Sequence
from functools import cache, partialmethod
from importlib.machinery import FileFinder, SourceFileLoader
from pathlib import Path
from types import SimpleNamespace

from tests.simulation.system import determinism
from tests.simulation.system.install import install
from tests.simulation.system.kernel import KERNEL, os_error, wall_clock

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = ("raftstate", "proxy", "node", "cli")
UNUSED = ("node.api.envoy", "node.processes.kubernetes", "cli.local.chaos", "cli.reference")
"""Packages that no history uses, and that take long to import."""
RESULT_BYTES_MAX = 64 * 1024
"""Replaces the limit on the results that are kept for retries."""
BUSY_CALLS = 4
"""Replaces the rate from which an agent calls the leader directly, because the clients here are slow."""


class _Datetime(datetime.datetime):
    @classmethod
    def now(cls, tz: datetime.tzinfo | None = None) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(wall_clock(), tz)


class _PerProcess:
    """Stands in for a global object, of which each simulated process needs its own."""

    def __init__(self, kind: type) -> None:
        self._kind = kind
        self._instances: dict[int, object] = {}

    def __getattr__(self, name: str) -> object:
        pid = KERNEL.process.pid
        if pid not in self._instances:
            self._instances[pid] = self._kind()
        return getattr(self._instances[pid], name)


def load() -> None:
    """Import all of Lictor, from source: compiled classes cannot be given a stable hash."""
    assert not set(PACKAGES) & sys.modules.keys(), "a module that is already loaded may refer to the real clock"
    install()
    sys.path_hooks.insert(0, _source_finder)
    listeners = importlib.import_module("node.host.listeners")
    listeners.LISTENERS = _PerProcess(listeners.Listeners)
    for name in _module_names():
        module = importlib.import_module(name)
        determinism.stabilize_hashes(module)
        if vars(module).get("datetime") is datetime.datetime:
            module.datetime = _Datetime
    sys.modules["raftstate.storage.journal_sync"].DiskAio = _no_asynchronous_io
    sys.modules["node.host.units"].Background = lambda directory: KERNEL.machine.services
    sys.modules["cli.commands.setup.backups"].subprocess = SimpleNamespace(call=_call_lictor)
    leader_link = sys.modules["node.agent.servers.leader_link"]
    leader_link.BUSY_CALLS = BUSY_CALLS
    leader_link.IDLE_CALLS = BUSY_CALLS // 2
    key_pair = sys.modules["node.security.tls.pem_files"].KeyPair
    key_pair.problem = cache(key_pair.problem)  # it depends only on the pair, which OpenSSL is slow to parse


def _call_lictor(command: list[str], **options: object) -> int:
    program = sys.modules["node.host.installation"].LICTOR
    return KERNEL.machine.execute(command[len(program) :], as_root=True).exit_code


def _source_finder(path: str) -> FileFinder:
    if not any(Path(path).resolve().is_relative_to(ROOT / package) for package in PACKAGES):
        raise ImportError(path)
    return FileFinder(path, (SourceFileLoader, [".py"]))


def _module_names() -> list[str]:
    files = [file for package in PACKAGES for file in (ROOT / package).glob("**/*.py") if file.stem != "__main__"]
    names = [".".join(file.relative_to(ROOT).with_suffix("").parts) for file in files]
    return [name.removesuffix(".__init__") for name in names if not name.startswith(UNUSED)]


def _no_asynchronous_io() -> None:
    raise os_error(errno.ENOSYS)


def scale_raft(batch_entries: int, snapshot_entries: int, heartbeat_s: float) -> None:
    """Lower Raft's thresholds, so that a short log is sent in several batches and compacted, like a long one."""
    from raftstate.raft.config import RaftConfig
    from raftstate.replica.replica import Replica
    from raftstate.state import requests

    requests.REQUEST_WEIGHT_MAX = RESULT_BYTES_MAX
    initialize = RaftConfig.__init__
    scaled = {
        "append_entries_max": batch_entries,
        "trailing_entries": snapshot_entries // 4,
        "heartbeat_s": heartbeat_s,
    }
    RaftConfig.__init__ = lambda config, **settings: initialize(config, **settings | scaled)
    Replica.__init__ = partialmethod(Replica.__init__, snapshot_entries=snapshot_entries)


def deregister_after(seconds: float) -> None:
    """Make the leaders, also those that already run, deregister dead nodes sooner than any setting allows."""
    from node.config.settings import Liveness

    Liveness.deregister_after_s = seconds


def hold_feature_level() -> None:
    """Make a new cluster start like one whose servers have just been upgraded: one level behind, until finalized."""
    from node.server.backend import feature_level
    from node.server.duties import leader_duties
    from raftstate.state.levels import remaining_hold_s

    leader_duties.HOLD_KEY += "/unused"
    feature_level.FeatureLevel._is_held = property(lambda level: remaining_hold_s(level._store) != 0)


def count_down_hold_by(seconds: float) -> None:
    """Let the week until an upgrade is finalized pass in fewer steps."""
    from node.server.backend import feature_level

    feature_level.HOLD_STEP_S = int(seconds)


def lictor(arguments: Sequence[str]) -> int:
    """Run a command line in the current process, and return its exit code."""
    from cli.errors import UserFacingError, exit_code_of
    from cli.main import run

    try:
        return run(arguments)
    except (UserFacingError, OSError) as error:
        print(f"Error: {error}", file=sys.stderr)
        return exit_code_of(error) if isinstance(error, UserFacingError) else 1
