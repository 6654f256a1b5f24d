"""A datacenter of real Consul with ACLs, TLS and a mesh, and Lictor's servers next to it."""

import json
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from tests.hosts import support_migration_workload as workload
from tests.support import promises
from tests.support.nodes.dev_agent import LICTOR
from tests.support.system.hosts import Host, Network

CONSUL = os.environ.get("CONSUL_PROGRAM", "")
ROOT = "9f0c1a52-7d3e-4b68-a1f4-5c2e8d7b6a90"
APP_TOKEN = "3b7e5d10-2c4f-4a89-b6d3-0e1f9a8c7d25"
DNS_TOKEN = "c41a8e63-95d2-4f07-8b1c-6e3d2a7f9b54"
WAIT_S = 120.0
READ_RULES = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
APP_RULES = """
key_prefix "app/" { policy = "write" }
session_prefix "host-" { policy = "write" }
service_prefix "" { policy = "write" }
node_prefix "" { policy = "read" }
"""
UNIT = """
# Usage: unit start|stop NAME [COMMAND...]. A running program holds the lock on its file.
action=$1 name=$2; shift 2
if [ "$action" = start ]; then
    setsid flock -n -F "$name.lock" sh -c 'echo $$ > "$0.pid"; exec "$@"' "$name" "$@" >> "$name.log" 2>&1 &
elif ! flock -n "$name.lock" true; then
    kill "$(cat "$name.pid")"; flock "$name.lock" true
fi
"""


class Attempt(NamedTuple):
    host: str
    kind: str
    started: float
    ended: float
    succeeded: bool
    detail: Any


def until(condition: Callable[[], Any], what: str) -> Any:
    return promises.wait_until(condition, WAIT_S, what=what)


def curl(path: str, token: str = ROOT) -> tuple[str, ...]:
    return "curl", "-sf", "--noproxy", "*", "-H", f"X-Consul-Token: {token}", f"http://127.0.0.1:8500/v1/{path}"


def api(host: Host, path: str, body: Any = None, *, method: str = "PUT", token: str = ROOT) -> Any:
    """Call a host's agent. Return the JSON response, True if it is empty, or None for an error."""
    sent = () if body is None else ("-X", method, "-d", json.dumps(body))
    done = host.run(*curl(path, token), *sent, check=False)
    return None if done.returncode else json.loads(done.stdout or "true")


class Datacenter:
    """``host-1`` and ``host-2`` run ``api``, and ``host-3`` runs ``web``. Everyone may call only ``api``."""

    def __init__(self, network: Network) -> None:
        self.directory = network.directory
        self.consul = [network.add(f"consul-{number}") for number in (1, 2, 3)]
        self.lictor = [network.add(f"lictor-{number}") for number in (1, 2, 3)]
        self.hosts = [network.add(f"host-{number}") for number in (1, 2, 3)]
        self.environment = {**os.environ, "CONSUL_HTTP_TOKEN": ROOT}
        (self.directory / "unit").write_text(UNIT)
        for words in ("ca create", "cert create -server", "cert create -client"):
            subprocess.run([CONSUL, "tls", *words.split()], cwd=self.directory, check=True, capture_output=True)
        self.source = [
            *(f"-from=https://{server.address}:8501" for server in self.consul),
            f"-from-token={ROOT}",
            f"-from-ca-file={self.directory}/consul-agent-ca.pem",
            f"-from-client-cert={self.directory}/dc1-client-consul-0.pem",
            f"-from-client-key={self.directory}/dc1-client-consul-0-key.pem",
            "-from-tls-server-name=server.dc1.consul",
        ]

    def start(self) -> None:
        for host in (*self.consul, *self.lictor, *self.hosts):
            (host.directory / "agent.json").write_text(json.dumps(self._configuration(host)))
            for side in ("consul", "lictor"):
                (host.directory / f"{side}.d").mkdir()
        for host in (*self.consul, *self.lictor):
            self.start_server(host)
        first = self.consul[0]
        until(lambda: api(first, "acl/policy", {"Name": "read", "Rules": READ_RULES}), "Consul's ACLs")
        assert api(first, "acl/policy", {"Name": "app", "Rules": APP_RULES})
        assert api(first, "acl/token", {"SecretID": DNS_TOKEN, "Policies": [{"Name": "read"}]})
        assert api(first, "acl/token", {"SecretID": APP_TOKEN, "Policies": [{"Name": "app"}]})
        assert self.allow(first, "api")
        for host in self.hosts:
            self._start_application(host)

    def allow(self, host: Host, service: str) -> Any:
        intention = {"SourceName": "*", "DestinationName": service, "Action": "allow", "SourceType": "consul"}
        return api(host, "connect/intentions", intention, method="POST")

    def _start_application(self, host: Host) -> None:
        self._shell(host, self._start_until_ready("consul", "acl/token/self"))
        if host is not self.hosts[0]:
            assert api(host, "agent/service/register", self._service(host), token=APP_TOKEN)
        self._shell(host, self._start_host("consul"))
        with (host.directory / "attempts").open("a") as output:
            host.start(sys.executable, workload.__file__, host.name, APP_TOKEN, stdout=output)

    def _service(self, host: Host) -> dict[str, Any]:
        ports = {"api": workload.API_UPSTREAM, "web": workload.WEB_UPSTREAM}
        upstreams = [{"destination_name": name, "local_bind_port": port} for name, port in ports.items()]
        listening = {"name": "listening", "tcp": f"{host.address}:21000", "interval": "1s"}
        return {
            "id": "app",
            "name": "web" if host is self.hosts[2] else "api",
            "port": workload.APP_PORT,
            "check": {"tcp": f"127.0.0.1:{workload.APP_PORT}", "interval": "1s"},
            "connect": {"sidecar_service": {"port": 21000, "check": listening, "proxy": {"upstreams": upstreams}}},
        }

    def _configuration(self, host: Host) -> dict[str, Any]:
        role = "client" if host in self.hosts else "server"
        config: dict[str, Any] = {
            "node_name": host.name,
            "data_dir": str(host.directory / "data"),
            "bind_addr": host.address,
            "primary_datacenter": "dc1",
            "disable_update_check": True,
            "encrypt": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
            "ca_file": f"{self.directory}/consul-agent-ca.pem",
            "cert_file": f"{self.directory}/dc1-{role}-consul-0.pem",
            "key_file": f"{self.directory}/dc1-{role}-consul-0-key.pem",
            "verify_incoming": True,
            "verify_outgoing": True,
            "verify_server_hostname": True,
            "ports": {"https": 8501},
            "acl": {"enabled": True, "default_policy": "deny", "tokens": {"agent": ROOT}},
            "connect": {"enabled": True},
        }
        if role == "server":
            config |= {"server": True, "bootstrap_expect": 3, "client_addr": "0.0.0.0"}
            config["acl"]["tokens"]["master"] = ROOT
            config["connect"]["ca_config"] = {"cluster_id": "5d1c7e9a-3b2f-4c80-9e6d-7a4b1f0c2d38"}
        else:
            config["acl"]["tokens"]["default"] = DNS_TOKEN
        if host is self.hosts[0]:
            config["service"] = self._service(host) | {"token": APP_TOKEN}
        return config

    def _shell(self, host: Host, command: str) -> None:
        host.run("sh", "-c", command, cwd=host.directory)

    def start_server(self, host: Host) -> None:
        self._shell(host, self._start_agent("consul" if host in self.consul else "lictor"))

    def _start_agent(self, side: str) -> str:
        program = CONSUL if side == "consul" else shlex.join(LICTOR)
        return f"sh ../unit start {side} {program} agent {self._agent_flags(side)}"

    def _agent_flags(self, side: str) -> str:
        joins = " ".join(f"-retry-join {server.address}" for server in getattr(self, side))
        return f"-config-file agent.json -config-dir {side}.d -retry-interval 1s {joins}"

    def _start_until_ready(self, side: str, path: str) -> str:
        """Start a client agent. Consul 1.7 sometimes panics in its first moment, and is then started again."""
        start = self._start_agent(side)
        restart = start if side == "consul" else ":"
        return f"{start}; until {shlex.join(curl(path, APP_TOKEN))} > /dev/null; do sleep 0.3; {restart}; done"

    def _start_host(self, side: str) -> str:
        proxy = f"{CONSUL} connect proxy" if side == "consul" else f"{shlex.join(LICTOR)} connect"
        return (
            f"{self._start_until_ready(side, 'agent/service/app-sidecar-proxy')}; "
            "if [ -e crash ]; then rm crash; kill -9 $PPID; exit; fi; "
            f"sh ../unit start {side}-proxy {proxy} -token {APP_TOKEN} -sidecar-for app"
        )

    def run(self, host: Host, *words: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        return host.run(*LICTOR, *words, check=check, cwd=host.directory, env=self.environment)

    def start_mirror(self, host: Host) -> subprocess.Popen[Any]:
        with (host.directory / "mirror.log").open("a") as log:
            return host.start(*LICTOR, "migrate", "run", *self.source, env=self.environment, stdout=log, stderr=log)

    def move(self, host: Host, server: Host, *flags: str, expected: str = "now runs") -> None:
        words = ["migrate", "host", f"-lictor-addr={server.address}:8500", "-data-dir=data", "-drain=1s"]
        words += ["-agent-flags", self._agent_flags("lictor")]
        for side in ("consul", "lictor"):
            words += [f"-start-{side}", self._start_host(side)]
            words += [f"-stop-{side}", f"sh ../unit stop {side}-proxy; sh ../unit stop {side}"]
        done = self.run(host, *words, f"-timeout={WAIT_S}s", *flags, check=False)
        assert expected in done.stdout + done.stderr, done.stderr

    def leader(self, servers: list[Host]) -> Host:
        address = until(lambda: api(servers[0], "status/leader"), "a leader").partition(":")[0]
        return next(server for server in servers if server.address == address)

    def attempts(self, kind: str, since: float = 0.0) -> list[Attempt]:
        lines = [line for host in self.hosts for line in (host.directory / "attempts").read_text().split("\n")[:-1]]
        attempts = [Attempt(*json.loads(line)) for line in lines]
        return [attempt for attempt in attempts if attempt.kind == kind and attempt.started >= since]

    def wait_for_traffic(self) -> None:
        """Wait until every host has called both instances, resolved them, written a key and held the lock."""
        since = time.monotonic()

        def successes(kind: str) -> list[Attempt]:
            return [attempt for attempt in self.attempts(kind, since) if attempt.succeeded]

        until(lambda: len({(call.host, call.detail) for call in successes("call")}) == 6, "calls between all hosts")
        until(lambda: len({item.host for item in successes("lookup") if item.detail == 2}) == 3, "lookups")
        until(lambda: len({item.host for item in successes("write")}) == 3, "writes")
        until(lambda: len({item.host for item in successes("lock")}) == 3, "the lock")

    def print_logs(self) -> None:
        for path in sorted([*self.directory.glob("*/*.log"), *self.directory.glob("*/attempts")]):
            print(f"--- {path.relative_to(self.directory)}", *path.read_text().splitlines()[-25:], sep="\n")
