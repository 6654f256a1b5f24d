"""One agent of either product, with the files, ports and servers that the table's values name."""

import http.client
import json
import re
import shutil
import signal
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.consul.settings.recursor import recursor
from tests.support.nodes.agent_process import AgentProcess
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.trust.host_certificates import HostCa

ROOT = "00000000-0000-4000-8000-000000000001"
"""The management token, where ACLs are enabled."""
RECURSORS = {"first": "192.0.2.1", "second": "192.0.2.2", "silent": ""}
"""The address that each DNS server returns for all names."""
QUIET_S = 1.5
"""How long to watch for an event that must not happen. Load cannot make that fail."""
_BASE = {
    "node_name": "one",
    "server": True,
    "bootstrap": True,
    "data_dir": "$dir/data",
    "bind_addr": "127.0.0.1",
    "ports.http": "$port_http",
    "ports.dns": "$port_dns",
    "ports.server": "$port_server",
    "ports.serf_lan": "$port_serf",
    "ports.serf_wan": -1,
    "connect.enabled": True,
    "performance.raft_multiplier": 1,
    "disable_update_check": True,
    "leave_on_terminate": False,
}
_OLD_NAMES = {
    "acl.tokens.initial_management": "acl.tokens.master",
    "tls.https.verify_incoming": "verify_incoming_https",
    "tls.internal_rpc.verify_incoming": "verify_incoming_rpc",
    "tls.internal_rpc.verify_server_hostname": "verify_server_hostname",
}


class Contents(NamedTuple):
    """A value that is always the same path. That gets a copy of this file or directory of the site."""

    source: str


class Reply(NamedTuple):
    status: int
    body: Any
    """None unless it is the JSON of a successful response."""
    headers: http.client.HTTPMessage
    text: bytes


def nested(config: Mapping[str, Any], *, is_old: bool = False) -> dict[str, Any]:
    """Return the contents of a file with these keys. ``is_old``: with the names of Consul 1.7."""
    contents: dict[str, Any] = {}
    for key, value in config.items():
        spelling = _OLD_NAMES.get(key, key.removeprefix("tls.defaults.")) if is_old else key
        *tables, name = spelling.split(".")
        table = contents
        for item in tables:
            table = table.setdefault(item, {})
        table[name] = value
    return contents


class Site:
    """The CAs ``a`` and ``b`` each have ``a.pem``, ``a.d/``, ``server-of-a.pem`` and ``client-of-a.pem``."""

    def __init__(self, program: Sequence[str], directory: Path, *, is_old: bool = False) -> None:
        self.program = program
        self.directory = directory
        self.is_old = is_old
        self.file = directory / "agent.json"
        self.log = directory / "agent.log"
        self.ports: dict[str, int] = defaultdict(lambda: free_ports(1)[0])
        self.others: dict[str, Site] = {}
        self.running: dict[str, Any] = {}
        """The keys with which the agent has started."""
        self.written: dict[str, Any] = {}
        """The keys that are in its file now."""
        self.window_s = QUIET_S
        """How long a request waits for its event. It is long while the table expects one."""
        self._agent: AgentProcess | None = None
        self._stack = ExitStack()
        directory.mkdir(parents=True)

    def add_peers(self) -> None:
        """Create the certificates, and start the DNS servers."""
        for name in "ab":
            ca = HostCa(self.directory, name)
            ca.issue("server", "server.dc1.consul")
            ca.issue("client", "client.dc1.consul")
            (self.directory / f"{name}.d").mkdir()
            shutil.copy(ca.file, self.directory / f"{name}.d")
        for name, address in RECURSORS.items():
            self._stack.enter_context(recursor(self.ports[name], address))

    def add_other(self, name: str, config: Mapping[str, Any]) -> None:
        """Start a server. Its ports are ``$port_NAME_serf`` and ``$port_NAME_wan`` here."""
        other = Site(self.program, self.directory / name, is_old=self.is_old)
        self._stack.callback(other.close)
        self.others[name] = other
        other.ports |= {kind: self.ports[f"{name}_{kind}"] for kind in ("serf", "wan", "server")}
        other.configure({"node_name": name, **config})
        other.start()

    def close(self) -> None:
        self.stop(signal.SIGKILL)
        self._stack.close()

    def fill(self, value: Any) -> Any:
        """Replace ``$dir`` with the site's directory, and ``$port_NAME`` with a port of the site."""
        match value:
            case str() if re.fullmatch(r"\$port_\w+", value):
                return self.ports[value.removeprefix("$port_")]
            case str():
                text = re.sub(r"\$port_(\w+)", lambda found: str(self.ports[found[1]]), value)
                return text.replace("$dir", str(self.directory))
            case list():
                return list(map(self.fill, value))
            case dict():
                return {name: self.fill(item) for name, item in value.items()}
        return value

    def configure(self, config: Mapping[str, Any]) -> None:
        """Write the configuration, and the files that it names. None leaves a key out."""
        self.written = {
            key: self._copy(key, value) if isinstance(value, Contents) else self.fill(value)
            for key, value in {**_BASE, **config}.items()
            if value is not None
        }
        self.file.write_text(json.dumps(nested(self.written, is_old=self.is_old), indent=1))

    def _copy(self, key: str, contents: Contents) -> str:
        source = self.directory / contents.source
        target = self.directory / key
        if source.is_dir():
            shutil.rmtree(target, ignore_errors=True)
            shutil.copytree(source, target)
        else:
            shutil.copy(source, target)
        return str(target)

    def start(self) -> None:
        """Start the agent, and wait until its cluster has a leader."""
        self.running = self.written
        if file := self.running.get("log_file"):
            Path(file).parent.mkdir(exist_ok=True)
        agent = AgentProcess(self.log, "-config-file", str(self.file), program=self.program)
        self._agent = agent

        def is_ready() -> bool:
            assert agent.process.poll() is None, f"the agent has exited:\n{self.log.read_text()[-3000:]}"
            return bool(self.call("GET", "health/service/consul?passing&consistent").body)

        wait_until(
            is_ready, what="the agent's start", explain=lambda: self.log.read_text()[-2000:], ignoring=(OSError,)
        )

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        if self._agent is not None:
            self._agent.end(number)
            self._agent = None

    def send_signal(self, number: signal.Signals) -> None:
        assert self._agent is not None
        self._agent.process.send_signal(number)

    def address(self, kind: str) -> tuple[str, int]:
        """Return where the running agent listens for ``http``, ``dns`` or another kind of port."""
        host = self.running.get(f"addresses.{kind}") or self.running.get("client_addr", "127.0.0.1")
        return host.split()[0], self.running[f"ports.{kind}"]

    def call(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        token: str = ROOT,
        timeout_s: float = PATIENCE_S,
        **headers: str,
    ) -> Reply:
        """Call ``/v1/PATH``. Raises OSError."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        if token and self.running.get("acl.enabled"):
            headers["X-Consul-Token"] = token
        with closing(http.client.HTTPConnection(*self.address("http"), timeout=timeout_s)) as connection:
            connection.request(method, f"/v1/{path}", data, headers)
            response = connection.getresponse()
            text = response.read()
        is_json = response.status == 200 and text and "json" in response.headers.get("Content-Type", "")
        return Reply(response.status, json.loads(text) if is_json else None, response.headers, text)

    def get(self, path: str) -> Any:
        return self._succeed("GET", path, None)

    def put(self, path: str, body: Any = None) -> Any:
        return self._succeed("PUT", path, body)

    def _succeed(self, method: str, path: str, body: Any) -> Any:
        reply = self.call(method, path, body)
        if reply.status != 200:
            raise OSError(f"{method} {path}: {reply.status} {reply.text[:200]!r}")
        return reply.body
