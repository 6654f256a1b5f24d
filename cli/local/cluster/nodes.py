"""The nodes of a local cluster, and their processes."""

import json
import signal
from collections.abc import Collection, Sequence
from pathlib import Path

from msgspec.structs import replace

from cli.api.client import Api
from cli.errors import CliError
from cli.local.cluster.layout import Layout
from cli.local.cluster.moves import require_no_copy, require_own_node
from cli.local.cluster.ownership import claim, supervisor_paths
from cli.local.cluster.processes import DEAD, PAUSED, Process, descendants, kill_all, stop_all
from node.host.directory import HostDirectory
from node.host.files import update_private
from node.host.installation import LICTOR
lazy from node.config.settings import ClusterConfig

STOP_TIMEOUT_S = 10.0
_LOG_LINES_SHOWN = 12


class LocalNodes:
    """The processes of one local cluster.

    Its nodes run ``program``, which accepts lictor's arguments. ``token`` is the ACL token for requests to them; it
    defaults to the one in the cluster's ``acl_token_file``, if any.
    """

    def __init__(self, layout: Layout, program: Sequence[str] = LICTOR, token: str = "") -> None:
        self.layout = layout
        self.program = tuple(program)
        self.config: ClusterConfig = layout.load()
        require_no_copy(layout, self.config)
        self.token = token or _read_token(self.config.acl_token_file)
        self._adopt_agents()

    def reload(self, *, without: Collection[str] = ()) -> None:
        """Read the cluster's file again. ``without`` names nodes to ignore, because their turn has not come."""
        config = self.layout.load()
        self.config = replace(
            config, nodes={name: node for name, node in config.nodes.items() if name not in without}
        )

    def _adopt_agents(self) -> None:
        """Write pid files for the nodes that were started with ``lictor agent``, which makes them like the others."""
        if HostDirectory(self.config.host_directory).is_set_up():
            return  # its service manager runs the agent
        for name, node in self.config.nodes.items():
            if self.state(name) == DEAD and (process := Process.using(node.data_dir)) and process.state() != DEAD:
                require_own_node(self.layout, self.config, name)
                claim(self.layout, supervisor_paths(self.layout, self.names))
                process.write(self.layout.pid(name))
                self.publish_addresses()

    def write_file(self, path: Path, text: str) -> None:
        """Write a file that is removed with the cluster."""
        claim(self.layout, [path])
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    @property
    def names(self) -> list[str]:
        """Return the node names in the file's order."""
        return list(self.config.nodes)

    @property
    def servers(self) -> list[str]:
        """Return the names of the servers."""
        return [name for name, node in self.config.nodes.items() if node.is_server]

    def http_addr(self, name: str) -> str:
        """Return ``host:port`` of a node's HTTP API."""
        return self.config.nodes[name].http_endpoint

    def api(self, name: str, wait_s: float) -> Api:
        """Return a client for a node's HTTP API."""
        return Api(self.http_addr(name), wait_s=wait_s, token=self.token)

    def process(self, name: str) -> Process | None:
        """Return the process in the node's pid file, even if it has exited."""
        return Process.read(self.layout.pid(name))

    def state(self, name: str) -> str:
        """Return ``running``, ``paused`` or ``dead``."""
        process = self.process(name)
        return process.state() if process else DEAD

    def publish_addresses(self) -> None:
        """Write the nodes' addresses for other commands."""
        addresses = {name: self.http_addr(name) for name in sorted(self.names, key=lambda name: name in self.servers)}
        update_private(self.layout.addresses, json.dumps(addresses).encode())

    def stop(self, names: Sequence[str], timeout_s: float = STOP_TIMEOUT_S) -> list[str]:
        """Stop nodes gracefully, and kill those that do not stop in time. Return the names of the killed ones."""
        return stop_all({name: self.layout.pid(name) for name in names}, timeout_s, self.layout.stop_signals)

    def kill(self, *names: str) -> None:
        """Kill processes and their children immediately, like a power failure. Raises if any is not running."""
        kill_all([process for name in names for process in self._process_tree(name)])
        for name in names:
            self._require_state(name, DEAD)

    def pause(self, name: str) -> None:
        """Stop a process and its children (SIGSTOP)."""
        self._signal(name, signal.SIGSTOP, PAUSED)

    def _signal(self, name: str, number: signal.Signals, state: str) -> None:
        processes = self._process_tree(name)
        for process in processes:
            process.send(number)
        processes[0].wait_for(state, STOP_TIMEOUT_S)
        self._require_state(name, state)

    def _require_state(self, name: str, state: str) -> None:
        if (actual := self.state(name)) != state:
            raise CliError(f"{name} got the signal, but is {actual}. {self.layout.advice_to_look}")

    def _process_tree(self, name: str) -> list[Process]:
        return [self._live_process(name), *descendants(self.layout.pid(name))]

    def require_own_process(self, name: str) -> None:
        """Raise UserFacingError for an instance that is only a part of a shared proxy."""
        for workload in self.layout.workloads:
            if workload.name == name != workload.process_name:
                raise CliError(f"{name} has no command, and its sidecar runs in {workload.proxy}")

    def _live_process(self, name: str) -> Process:
        process = self.process(name)
        if process is None or process.state() == DEAD:
            self.require_own_process(name)
            raise CliError(f"{name} is not running. Start it: lictor cluster start {name}{self.layout.dir_argument}")
        return process

    def log_tail(self, name: str, lines: int = _LOG_LINES_SHOWN) -> str:
        """Return the last lines of a node's log."""
        return log_tail(self.layout.log(name), lines)


def _read_token(path: str) -> str:
    """Return the token of a cluster's ``acl_token_file``, if it can be read."""
    try:
        return Path(path).read_text().strip() if path else ""
    except OSError, UnicodeDecodeError:
        return ""


def log_tail(path: Path, lines: int) -> str:
    """Return a file's last lines; only its last 64 KiB are read."""
    try:
        with path.open("rb") as file:
            file.seek(max(path.stat().st_size - 65536, 0))
            text = file.read().decode("utf-8", "replace")
    except OSError:
        return "(no log yet)"
    return "\n".join(text.splitlines()[-lines:] if lines else ())
