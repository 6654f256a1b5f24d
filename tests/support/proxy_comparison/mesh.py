"""One agent with both kinds of proxy. Its processes keep running, and each seed replaces only entries and health.

Each caller has an instance of each kind. Each destination exists twice, as ``api-builtin`` and ``api-envoy``.
"""

from __future__ import annotations

import base64
import json
import re
import urllib.request
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from http.server import ThreadingHTTPServer
from itertools import product
from pathlib import Path
from typing import NamedTuple

from cli.api.client import Api
from tests.support.apps.threads import serving
from tests.support.nodes.agent_process import LICTOR
from tests.support.nodes.dev_agent import dev_agent, running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.proxy_comparison import wire
from tests.support.proxy_comparison.scenario import CALLERS, GATEWAY, INSTANCES, SIGNER, UPSTREAMS, Entry

BUILTIN = "builtin"
ENVOY = "envoy"
KINDS = (BUILTIN, ENVOY)


class Pairing(NamedTuple):
    caller: str
    callee: str

    def __repr__(self) -> str:
        return f"{self.caller}>{self.callee}"


PAIRINGS = [Pairing(*kinds) for kinds in product(KINDS, KINDS)]


def pairings_of(request: wire.Request) -> list[Pairing]:
    """A gateway is always a built-in proxy."""
    return PAIRINGS[:2] if request.caller == GATEWAY else PAIRINGS


class PairedMesh:
    def __init__(self, address: str, *, default_allow: bool) -> None:
        self.api = Api(address)
        self.default_allow = default_allow
        keys = list(product((*CALLERS, GATEWAY), UPSTREAMS, PAIRINGS))
        self._ports = dict(zip(keys, free_ports(len(keys)), strict=True))
        envoys = (*CALLERS, *INSTANCES)
        self.admin_ports = dict(zip(envoys, free_ports(len(envoys)), strict=True))
        self._written: dict[str, Entry] = {}
        self._runs = 0

    def call(self, pairing: Pairing, request: wire.Request) -> wire.Outcome:
        return wire.call(self._ports[request.caller, request.upstream, pairing], request)

    def register(self, apps: Mapping[str, int]) -> None:
        for name, kind in product((*CALLERS, *INSTANCES), KINDS):
            upstreams = [
                {"DestinationName": f"{upstream}-{pairing.callee}", "LocalBindPort": port}
                for (caller, upstream, pairing), port in self._ports.items()
                if (caller, pairing.caller) == (name, kind)
            ]
            sidecar = {"Port": free_ports(1)[0], "Proxy": {"Upstreams": upstreams}}
            row: Entry = {"ID": f"{name}-{kind}", "Name": name, "Connect": {"SidecarService": sidecar}}
            if name in apps:
                row |= {"Name": f"{name[:3]}-{kind}", "Port": apps[name], "Meta": {"version": name[-2:]}}
                row["Check"] = {"TTL": "24h", "Status": "passing"}
            self.api.put("/v1/agent/service/register", row)
        listeners = [
            {"Name": kind, "Protocol": "http", "Port": self._ports[GATEWAY, "api", Pairing(BUILTIN, kind)]}
            for kind in KINDS
        ]
        self.api.put("/v1/config", {"Kind": "api-gateway", "Name": GATEWAY, "Listeners": listeners})
        keys = {"Local": {"JWKS": base64.b64encode(json.dumps({"keys": [SIGNER.jwk()]}).encode()).decode()}}
        self.api.put(
            "/v1/config", {"Kind": "jwt-provider", "Name": "login", "Issuer": "login", "JSONWebKeySet": keys}
        )

    def configure(self, entries: Sequence[Entry], health: Mapping[str, str], protocol: str) -> None:
        """Replace all entries in one write, and wait until the Envoys have applied them."""
        self._runs += 1
        for (name, status), kind in product(health.items(), KINDS):
            self.api.put(f"/v1/agent/check/update/service:{name}-{kind}", {"Status": status})
        written = {}
        for kind in KINDS:
            route = {"Kind": "http-route", "Name": "api", "Rules": [{"Services": [{"Name": "api"}]}]}
            route["Parents"] = [{"Name": GATEWAY, "SectionName": kind}]
            text = json.dumps(entries if protocol == "tcp" else [*entries, route]).replace(
                "SUBSET", f"run{self._runs}"
            )
            text = re.sub('("(?:Name|Service)": "(?:api|alt|front))"', rf'\1-{kind}"', text)
            written |= {json.dumps(key): change for entry in json.loads(text) for key, change in _changes(entry)}
        changes = [change for key, change in written.items() if change != self._written.get(key)]
        changes += ({"Verb": "delete", **json.loads(key)} for key in sorted(self._written.keys() - written.keys()))
        self.api.put("/v1/batch", changes)
        self._written = written
        wait_until(self._is_settled, what="the Envoys' update")

    def wait_for_inbound(self, service: str, text: str) -> None:
        """Wait until a service's Envoys have a text in their configuration. That change cuts their calls."""
        envoys = [name for name in self.admin_ports if name.startswith(service)]
        assert envoys
        wait_until(lambda: all(text in self._admin(envoy, "config_dump") for envoy in envoys), what=text)
        wait_until(self._is_settled, what="the Envoys' update")

    def _admin(self, envoy: str, path: str) -> str:
        with urllib.request.urlopen(
            f"http://127.0.0.1:{self.admin_ports[envoy]}/{path}", timeout=PATIENCE_S
        ) as reply:
            return str(reply.read().decode())

    def _is_settled(self) -> bool:
        for caller in CALLERS:
            if f"run{self._runs}-" not in self._admin(caller, "clusters"):
                return False
        path = "stats?type=Gauges&filter=_manager.*(warming|draining)"
        return not any(re.search(": [1-9]", self._admin(envoy, path)) for envoy in self.admin_ports)

    def is_healthy(self) -> bool:
        return all(check["Status"] == "passing" for check in self.api.agent.checks().fetch().values())


def _changes(entry: Entry) -> Iterator[tuple[Entry, Entry]]:
    """Yield the changes of a batch that write an entry, each after what identifies its row."""
    if entry["Kind"] != "service-intentions":
        yield {"ConfigEntry": {"Kind": entry["Kind"], "Name": entry["Name"]}}, {"ConfigEntry": entry}
    for source in entry.get("Sources", ()):
        names = {"SourceName": source.pop("Name"), "DestinationName": entry["Name"]}
        key = {"ID": str(uuid.uuid5(uuid.NAMESPACE_OID, repr(names)))}
        yield {"Intention": key}, {"Intention": key | names | source}


@contextmanager
def paired_mesh(home: Path, program: Sequence[str] = LICTOR, *, default_allow: bool = False) -> Iterator[PairedMesh]:
    """Run the mesh with this checkout's program, or a release's."""
    home.mkdir(exist_ok=True)
    policy = f'default_intention_policy = "{"allow" if default_allow else "deny"}"'
    with ExitStack() as stack:
        servers = {name: serving(ThreadingHTTPServer(("127.0.0.1", 0), wire.App), name) for name in INSTANCES}
        apps = {name: stack.enter_context(server) for name, server in servers.items()}
        address = stack.enter_context(dev_agent(home, "-hcl", policy, program=program))
        mesh = PairedMesh(address, default_allow=default_allow)
        mesh.register(apps)
        common = ("-http-addr", address, "-drain", "0s")
        commands = {
            BUILTIN: ["connect", *common, *(f"-sidecar-for={name}-{BUILTIN}" for name in (*CALLERS, *INSTANCES))],
            GATEWAY: ["gateway", *common, "-bind-address", "127.0.0.1", GATEWAY],
        }
        for name, port in mesh.admin_ports.items():
            flags = ("-admin-bind", f"127.0.0.1:{port}", "--", "--concurrency", "1", "--drain-time-s", "0")
            commands[name] = ["connect", "envoy", *common, "-sidecar-for", f"{name}-{ENVOY}", *flags]
        for name, words in commands.items():
            stack.enter_context(running(*program, *words, log=home / f"{name}.log"))
        logs = [home / f"{name}.log" for name in commands]
        wait_until(
            lambda: all("is ready" in log.read_text() for log in logs), 5 * PATIENCE_S, what=f"the start in {home}"
        )
        wait_until(mesh.is_healthy)
        yield mesh
