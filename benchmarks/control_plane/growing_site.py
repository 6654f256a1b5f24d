"""The sites of `benchmarks.control_plane.site_growth`: one server and one agent with ACLs, and their data."""

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import batched, count
from pathlib import Path
from typing import Any

from benchmarks.control_plane.overload_site import VALUE, Site, new_token
from tests.support.ports import free_ports

INSTANCES = 3
SOURCES = 5
KEYS = 50
TOKENS = 2
BATCH_ENTRIES = 300
CALLER = "service-1"
CALLEE = "service-0"


def instance(service: str, number: int, port: int) -> Iterator[dict[str, Any]]:
    """Yield the registrations of an instance and of its sidecar."""
    id = f"{service}-{number}"
    proxy = {"DestinationServiceName": service, "DestinationServiceID": id}
    yield {"ID": id, "Service": service, "Port": 8080}
    yield {
        "ID": f"{id}-sidecar-proxy",
        "Service": f"{service}-sidecar-proxy",
        "Kind": "connect-proxy",
        "Port": port,
        "Proxy": proxy,
    }


def host(number: int) -> dict[str, str]:
    """Return the registration of a node."""
    return {"Node": f"host-{number}", "Address": f"127.1.{number // 250}.{number % 250 + 1}"}


def _check(node: str, service_id: str = "", output: str = "") -> dict[str, Any]:
    row = {"Node": node, "CheckID": f"up:{service_id}", "Name": "up", "Status": "passing", "ServiceID": service_id}
    return {"Check": {"Verb": "set", "Check": row | {"Output": output}}}


def _narrow_rules(service: str) -> str:
    return f"""
        service "{service}" {{ policy = "write" }}
        service "{service}-sidecar-proxy" {{ policy = "write" }}
        node_prefix "" {{ policy = "read" }}
        key_prefix "app/{service}/" {{ policy = "read" }}
    """


class GrowingSite:
    """A running and filled site. The stack ends it."""

    def __init__(self, stack: ExitStack, program: str, services: int, *, is_consul: bool) -> None:
        self.stack = stack
        self.program = program
        self.names = [f"service-{number}" for number in range(services)]
        self.numbers = count(1)
        """For names and values that must be new."""
        self._hosts = services // 2
        self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.nodes = stack.enter_context(Site(self._directory, agents=1, servers=1))
        self.nodes.serves_prometheus = True
        self.nodes.start(program, program)
        (self.server,) = self.nodes.servers
        (self.agent,) = self.nodes.agents
        self.nodes.write(self._catalog())
        self.nodes.write(self._keys())
        with ThreadPoolExecutor(8) as pool:
            self.tokens = list(pool.map(self._add_tokens, self.names))
            """For each service, a secret that can read only its instances, intentions and keys, and the nodes."""
            if is_consul:
                list(pool.map(self._add_intentions, range(services)))
        if not is_consul:
            self.command("apply", "-f", self.write_entries())
            self._start_sidecars()

    def _node_of(self, service: int, number: int) -> str:
        return f"host-{(INSTANCES * service + number) % self._hosts}"

    def _catalog(self) -> Iterator[dict[str, Any]]:
        for number in range(self._hosts):
            yield {"Node": {"Verb": "set", "Node": host(number)}}
            yield _check(f"host-{number}")
        for at, name in enumerate(self.names):
            for number in range(INSTANCES):
                node = self._node_of(at, number)
                for row in instance(name, number, 21_000 + at):
                    yield {"Service": {"Verb": "set", "Node": node, "Service": row}}
                    yield _check(node, row["ID"])

    def _keys(self) -> Iterator[dict[str, Any]]:
        keys = (f"app/{name}/key-{number}" for name in self.names for number in range(KEYS))
        return ({"KV": {"Verb": "set", "Key": key, "Value": VALUE}} for key in keys)

    def _add_tokens(self, service: str) -> str:
        policy = self.server.insist("acl/policy", {"Name": service, "Rules": _narrow_rules(service)})
        return [new_token(self.server, policy["ID"]) for _ in range(TOKENS)][-1]

    def _callers(self, at: int) -> list[str]:
        return [self.names[(at + distance) % len(self.names)] for distance in range(1, SOURCES + 1)]

    def _add_intentions(self, at: int) -> None:
        for caller in self._callers(at):
            row = {"SourceName": caller, "DestinationName": self.names[at], "Action": "allow"}
            self.server.call("connect/intentions", row, "POST")

    def _entries(self) -> Iterator[dict[str, Any]]:
        meta = {"version": str(next(self.numbers))}
        for at, name in enumerate(self.names):
            sources = [{"Name": row, "Action": "allow", "Description": meta["version"]} for row in self._callers(at)]
            yield {"Kind": "service-defaults", "Name": name, "Protocol": "http", "Meta": meta}
            yield {"Kind": "service-resolver", "Name": name, "ConnectTimeout": "3s", "Meta": meta}
            yield {"Kind": "service-intentions", "Name": name, "Sources": sources}

    def write_entries(self) -> str:
        """Write files that change every intention and entry, and return their folder."""
        folder = self._directory / "mesh"
        folder.mkdir(exist_ok=True)
        for number, entries in enumerate(batched(self._entries(), BATCH_ENTRIES, strict=False)):
            (folder / f"{number}.json").write_text(json.dumps({"ConfigEntries": entries}))
        return str(folder)

    def _start_sidecars(self) -> None:
        """Run a sidecar for the caller and for the callee. Both use the agent's API as their application."""
        caller_port, callee_port, upstream_port = free_ports(3)
        upstream = {"DestinationName": CALLEE, "LocalBindPort": upstream_port}
        for name, port, upstreams in ((CALLER, caller_port, [upstream]), (CALLEE, callee_port, [])):
            proxy = {"LocalServiceAddress": self.agent.host, "Upstreams": upstreams}
            connect = {"SidecarService": {"Port": port, "Proxy": proxy}}
            self.agent.call("agent/service/register", {"Name": name, "Port": self.agent.port, "Connect": connect})
            process = self.start("connect", "proxy", "-sidecar-for", name, "-log-level", "error")
            self.stack.callback(process.wait)
            self.stack.callback(process.kill)
        for name in (CALLER, CALLEE):
            self.agent.insist(f"health/connect/{name}?passing", until=lambda rows: len(rows) > INSTANCES)

    def start(self, *words: str) -> subprocess.Popen[bytes]:
        """Start a command against the agent."""
        agent = self.agent
        environment = {"CONSUL_HTTP_ADDR": f"{agent.host}:{agent.port}", "CONSUL_HTTP_TOKEN": agent.token}
        with (self._directory / "command.log").open("w") as log:
            return subprocess.Popen([self.program, *words], env=os.environ | environment, stdout=log, stderr=log)

    def command(self, *words: str, codes: tuple[int, ...] = (0,)) -> None:
        """Run a command. Raises OSError if it exits with another code."""
        self.finish(self.start(*words), codes)

    def finish(self, process: subprocess.Popen[bytes], codes: tuple[int, ...] = (0,)) -> None:
        """Wait for the last command. Raises OSError if it exits with another code."""
        if (code := process.wait()) not in codes:
            output = (self._directory / "command.log").read_text()
            raise OSError(f"{process.args!r} exited with {code}: {output[-500:]}")

    def change_lists(self) -> None:
        """Write a key, a check and an intention that the first tokens cannot read."""
        name = f"other-{next(self.numbers)}"
        last = len(self.names) - 1
        check = _check(self._node_of(last, 0), f"{self.names[last]}-0", name)
        self.server.call("txn", [{"KV": {"Verb": "set", "Key": f"app/{name}", "Value": VALUE}}, check])
        self.server.call(
            "connect/intentions", {"SourceName": name, "DestinationName": "other", "Action": "allow"}, "POST"
        )
