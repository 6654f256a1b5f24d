"""The sites of `benchmarks.control_plane.bulk`: one ``-dev`` agent with ACLs, and the files for its commands."""

import base64
import json
import os
import subprocess
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from benchmarks.control_plane.overload_site import OPERATIONS_PER_TXN, Api
from benchmarks.support.http_clients import Clients
from tests.support.ports import free_ports

SERVICES = 100
"""At the usual size. Each has 3 instances, 5 intentions, 2 entries, 50 keys and 2 tokens."""
FILE_KEYS = 500
"""How many of those keys are in the files."""
BATCH_ROWS = 500
Call = tuple[str, str, Any]
"""A method, a path below ``/v1/`` and a body."""


class BulkSite:
    """A running agent. The stack ends it."""

    def __init__(self, stack: ExitStack, directory: Path, program: str, size: int, *, is_consul: bool) -> None:
        """``size``: 1 for the usual site."""
        self.directory = directory
        self.program = program
        self.services = [f"svc-{number}" for number in range(size * SERVICES)]
        self.is_consul = is_consul
        self._size = size
        ports = dict(zip(("http", "server", "serf_lan"), free_ports(3), strict=True))
        self.api = Api("127.0.0.1", ports["http"], str(uuid.uuid4()))
        tokens = dict.fromkeys(("master", "agent"), self.api.token)
        configuration = {
            "ports": ports | dict.fromkeys(("dns", "grpc", "serf_wan"), -1),
            "log_level": "warn",
            "disable_update_check": True,
            "primary_datacenter": "dc1",
            "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens},
        }
        command = [program, "agent", "-dev", "-config-file", self.write_file("agent.json", configuration)]
        with (directory / "agent.log").open("w") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        stack.callback(process.wait)
        stack.callback(process.kill)
        self.pid = process.pid

    def write_file(self, name: str, content: Any) -> str:
        """Write JSON, and return its path."""
        path = self.directory / name
        path.write_text(json.dumps(content))
        return str(path)

    def run(self, words: Sequence[str]) -> None:
        """Run a command against the agent. Raises CalledProcessError."""
        settings = {"CONSUL_HTTP_ADDR": f"{self.api.host}:{self.api.port}", "CONSUL_HTTP_TOKEN": self.api.token}
        subprocess.run([self.program, *words], env=os.environ | settings, check=True, capture_output=True)

    def clients(self, calls: Iterator[Call]) -> Clients:
        """Return one client that makes these calls."""
        return Clients((self.api.host, self.api.port), (self._request(*call) for call in calls), 1)

    def _request(self, method: str, path: str, body: Any) -> bytes:
        data = json.dumps(body).encode()
        head = f"{method} /v1/{path} HTTP/1.1\r\nHost: agent\r\nX-Consul-Token: {self.api.token}\r\n"
        return f"{head}Content-Length: {len(data)}\r\n\r\n".encode() + data

    def fill(self) -> None:
        """Write the site's data."""
        self.api.insist("kv/ready", 1)
        policy = self.api.insist("acl/policy", {"Name": "reader", "Rules": 'key_prefix "" { policy = "read" }'})
        calls: list[Call] = [("PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]})] * (2 * len(self.services))
        keys = [{"KV": {"Verb": "set", "Key": key, "Value": _encoded("value")}} for key in self._keys(50 * SERVICES)]
        calls += [("PUT", "txn", part) for part in _parts([*self._instances(), *keys], OPERATIONS_PER_TXN)]
        if self.is_consul:
            calls += [("PUT", "config", entry) for entry in self.entries()]
            calls += [("POST", "connect/intentions", row) for row in self._intentions("Name")]
        else:
            changes = [{"ConfigEntry": entry} for entry in self.entries()]
            changes += [{"Intention": row} for row in self._intentions("Name")]
            calls += [("PUT", "batch", part) for part in _parts(changes, BATCH_ROWS)]
        with closing(self.clients(iter(calls))) as client:
            client.send(len(calls))

    def entries(self) -> list[dict[str, Any]]:
        """Return the configuration entries."""
        defaults = [{"Kind": "service-defaults", "Name": name, "Protocol": "http"} for name in self.services]
        return [*defaults, *(resolver(name, 5) for name in self.services)]

    def rules(self) -> dict[str, Any]:
        """Return the document of all entries and intentions."""
        return {"ConfigEntries": self.entries(), "Intentions": self._intentions("")}

    def keys_to_apply(self) -> dict[str, Any]:
        """Return the document of the keys in the files."""
        return {"KV": dict.fromkeys(self._keys(FILE_KEYS), "value")}

    def keys_to_import(self, flags: int) -> list[dict[str, Any]]:
        """Return an export of as many other keys."""
        return [{"key": f"new/{key}", "flags": flags, "value": _encoded("value")} for key in self._keys(FILE_KEYS)]

    def _keys(self, usual_count: int) -> list[str]:
        return [f"app/{number % 50}/key-{number}" for number in range(self._size * usual_count)]

    def _intentions(self, suffix: str) -> list[dict[str, str]]:
        return [
            {f"Source{suffix}": self.services[at - distance], f"Destination{suffix}": name, "Action": "allow"}
            for at, name in enumerate(self.services)
            for distance in range(1, 6)
        ]

    def _instances(self) -> Iterator[dict[str, Any]]:
        nodes = [f"host-{number}" for number in range(len(self.services) // 3)]
        for node in nodes:
            yield {"Node": {"Verb": "set", "Node": {"Node": node, "Address": "127.1.0.1"}}}
        for number, name in enumerate(self.services * 3):
            instance = {"ID": f"{name}-i{number}", "Service": name, "Port": 1000 + number}
            yield {"Service": {"Verb": "set", "Node": nodes[number % len(nodes)], "Service": instance}}


def resolver(name: str, timeout_s: int) -> dict[str, Any]:
    """Return a service's resolver."""
    subsets = {"v1": {"Filter": "Service.Meta.version == v1"}}
    return {"Kind": "service-resolver", "Name": name, "ConnectTimeout": f"{timeout_s}s", "Subsets": subsets}


def _encoded(value: str) -> str:
    return base64.b64encode(value.encode()).decode()


def _parts(items: list[Any], size: int) -> Iterator[list[Any]]:
    return (items[start : start + size] for start in range(0, len(items), size))
