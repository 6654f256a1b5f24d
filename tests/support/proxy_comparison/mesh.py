"""One agent with both kinds of proxy. Its processes keep running, and each seed replaces only entries and health.

Each caller has an instance of each kind. Each destination exists twice, as ``api-builtin`` and ``api-envoy``.
"""

from __future__ import annotations

import base64
import json
import re
import urllib.request
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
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
MARK_S = 10_000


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
        self.api = Api(address, wait_s=PATIENCE_S)
        self.default_allow = default_allow
        keys = list(product((*CALLERS, GATEWAY), UPSTREAMS, PAIRINGS))
        self.ports = dict(zip(keys, free_ports(len(keys)), strict=True))
        envoys = (*CALLERS, *INSTANCES)
        self.admin_ports = dict(zip(envoys, free_ports(len(envoys)), strict=True))
        self._written: dict[str, Entry] = {}
        self._health: dict[str, str] = {}
        self._runs = 0

    def call(self, pairing: Pairing, request: wire.Request) -> wire.Outcome:
        return wire.call(self.ports[request.caller, request.upstream, pairing], request)

    def register(self, apps: Mapping[str, int]) -> None:
        for name, kind in product((*CALLERS, *INSTANCES), KINDS):
            upstreams = [
                {"DestinationName": f"{upstream}-{pairing.callee}", "LocalBindPort": port}
                for (caller, upstream, pairing), port in self.ports.items()
                if (caller, pairing.caller) == (name, kind)
            ]
            sidecar = {"Port": free_ports(1)[0], "Proxy": {"Upstreams": upstreams}}
            row: Entry = {"ID": f"{name}-{kind}", "Name": name, "Connect": {"SidecarService": sidecar}}
            if name in apps:
                row |= {"Name": f"{name[:3]}-{kind}", "Port": apps[name], "Meta": {"version": name[-2:]}}
                row["Check"] = {"TTL": "24h", "Status": "passing"}
            self.api.put("/v1/agent/service/register", row)
        self._deny_unused_calls()
        listeners = [
            {"Name": kind, "Protocol": "http", "Port": self.ports[GATEWAY, "api", Pairing(BUILTIN, kind)]}
            for kind in KINDS
        ]
        self.api.put("/v1/config", {"Kind": "api-gateway", "Name": GATEWAY, "Listeners": listeners})
        keys = {"Local": {"JWKS": base64.b64encode(json.dumps({"keys": [SIGNER.jwk()]}).encode()).decode()}}
        self.api.put(
            "/v1/config", {"Kind": "jwt-provider", "Name": "login", "Issuer": "login", "JSONWebKeySet": keys}
        )

    def _deny_unused_calls(self) -> None:
        """Spare the Envoys most of the filter chains that each wildcard intention would rebuild."""
        services = sorted({f"{name[:3]}-{kind}" for name, kind in product(INSTANCES, KINDS)})
        unused = {name: ["*"] for name in CALLERS} | {name: services for name in services if name.endswith(ENVOY)}
        for name, sources in unused.items():
            denials = [{"Name": source, "Action": "deny"} for source in sources]
            self.api.put("/v1/config", {"Kind": "service-intentions", "Name": name, "Sources": denials})

    def _marked(self, entry: Entry) -> Entry:
        """Put the run's number in a harmless setting, which shows when a destination's Envoy has got the write."""
        if entry["Kind"] != "proxy-defaults":
            return entry
        return entry | {"Config": entry["Config"] | {"local_connect_timeout_ms": 1000 * (MARK_S + self._runs)}}

    def configure(self, entries: Sequence[Entry], health: Mapping[str, str], protocol: str) -> None:
        """Replace all entries in one write, and wait until the Envoys have applied them."""
        self._runs += 1
        for (name, status), kind in product(sorted(health.items() - self._health.items()), KINDS):
            self.api.put(f"/v1/agent/check/update/service:{name}-{kind}", {"Status": status})
        self._health = dict(health)
        entries = [self._marked(entry) for entry in entries]
        written = {}
        for kind in KINDS:
            route = {"Kind": "http-route", "Name": "api", "Rules": [{"Services": [{"Name": "api"}]}]}
            route["Parents"] = [{"Name": GATEWAY, "SectionName": kind}]
            text = json.dumps(entries if protocol == "tcp" else [*entries, route])
            text = text.replace("SUBSET", f"run{self._runs}")
            text = re.sub('("(?:Name|Service)": "(?:api|alt|front))"', rf'\1-{kind}"', text)
            written |= {json.dumps(key): change for entry in json.loads(text) for key, change in _changes(entry)}
        changes = [change for key, change in written.items() if change != self._written.get(key)]
        changes += ({"Verb": "delete", **json.loads(key)} for key in sorted(self._written.keys() - written.keys()))
        self.api.put("/v1/batch", changes)
        self._written = written
        app_cluster = "config_dump?resource=dynamic_active_clusters&name_regex=local_app"
        self._wait_for_text(INSTANCES, app_cluster, f'"{MARK_S + self._runs}s"')
        self._wait_for_text(CALLERS, "clusters", f"run{self._runs}-")
        self._wait_until_settled()

    def wait_for_inbound(self, service: str, text: str) -> None:
        """Wait until a service's Envoys have a text in their configuration. That change cuts their calls."""
        envoys = [name for name in self.admin_ports if name.startswith(service)]
        assert envoys
        self._wait_for_text(envoys, "config_dump?resource=dynamic_listeners", text)
        self._wait_until_settled()

    def wait_for_agent(self) -> None:
        """Wait until the Envoys have reconnected to a restarted agent, and have drained what it has replaced."""
        path = "stats?filter=control_plane.connected_state"
        self._wait_for_text(self.admin_ports, path, ": 1")
        wait_until(self.is_healthy)
        self._wait_until_settled()

    def _wait_for_text(self, envoys: Iterable[str], path: str, text: str) -> None:
        def shows_text(envoy: str) -> bool:
            return text in self._admin(envoy, path)

        for envoy in envoys:
            wait_until(partial(shows_text, envoy), what=f"{text} at {envoy}")

    def _admin(self, envoy: str, path: str) -> str:
        with urllib.request.urlopen(
            f"http://127.0.0.1:{self.admin_ports[envoy]}/{path}", timeout=PATIENCE_S
        ) as reply:
            return str(reply.read().decode())

    def _wait_until_settled(self) -> None:
        for envoy in self.admin_ports:
            wait_until(partial(self._is_settled, envoy), what=f"the update of {envoy}")

    def _is_settled(self, envoy: str) -> bool:
        path = "stats?type=Gauges&filter=_manager.*(warming|draining)"
        return not re.search(": [1-9]", self._admin(envoy, path))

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
    with dev_agent(home, "-hcl", policy, program=program) as address:
        mesh = PairedMesh(address, default_allow=default_allow)
        with apps_and_proxies(mesh, home, program):
            yield mesh


@contextmanager
def apps_and_proxies(mesh: PairedMesh, home: Path, program: Sequence[str], drain_s: int = 0) -> Iterator[None]:
    """Run all but the agent. ``drain_s`` is how long Envoy keeps a replaced filter chain."""
    with ExitStack() as stack:
        servers = {name: serving(ThreadingHTTPServer(("127.0.0.1", 0), wire.App), name) for name in INSTANCES}
        apps = {name: stack.enter_context(server) for name, server in servers.items()}
        mesh.register(apps)
        common = ("-http-addr", mesh.api.address, "-drain", "0s")
        commands = {
            BUILTIN: ["connect", *common, *(f"-sidecar-for={name}-{BUILTIN}" for name in (*CALLERS, *INSTANCES))],
            GATEWAY: ["gateway", *common, "-bind-address", "127.0.0.1", GATEWAY],
        }
        for name, port in mesh.admin_ports.items():
            flags = ("-admin-bind", f"127.0.0.1:{port}", "--", "--concurrency", "1", "--drain-time-s", str(drain_s))
            commands[name] = ["connect", "envoy", *common, "-sidecar-for", f"{name}-{ENVOY}", *flags]
        for name, words in commands.items():
            stack.enter_context(running(*program, *words, log=home / f"{name}.log"))
        logs = [home / f"{name}.log" for name in commands]
        wait_until(
            lambda: all("is ready" in log.read_text() for log in logs), 5 * PATIENCE_S, what=f"the start in {home}"
        )
        wait_until(mesh.is_healthy)
        yield
