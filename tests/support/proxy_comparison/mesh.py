"""One agent with both kinds of proxy. Its processes keep running, and each seed replaces only entries and health.

Each caller has an instance of each kind. Each destination exists twice, as ``api-builtin`` and ``api-envoy``.
"""

import base64
import json
import re
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from http.server import ThreadingHTTPServer
from itertools import product
from pathlib import Path
from typing import NamedTuple

from cli.api.client import Api
from raftstate.model.values.input_warnings import WarningsTo
from tests.support.apps.threads import serving
from tests.support.nodes.agent_process import LICTOR
from tests.support.nodes.dev_agent import dev_agent, running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.proxy_comparison import ways, wire
from tests.support.proxy_comparison.scenario import CALLERS, CLAIM, GATEWAY, INSTANCES, KIND, SIGNER, UPSTREAMS, Entry

BUILTIN = "builtin"
ENVOY = "envoy"
KINDS = (BUILTIN, ENVOY)
MARK_S = 10_000
INTENTIONS = "service-intentions"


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
    def __init__(self, address: str, home: Path, *, default_allow: bool) -> None:
        self.api = Api(address, wait_s=PATIENCE_S)
        self.default_allow = default_allow
        keys = list(product((*CALLERS, GATEWAY), UPSTREAMS, PAIRINGS))
        self.ports = dict(zip(keys, free_ports(len(keys)), strict=True))
        envoys = (*CALLERS, *INSTANCES)
        self.admin_ports = dict(zip(envoys, free_ports(len(envoys)), strict=True))
        self.warnings: list[str] = []
        """What the last writes have warned of."""
        self.import_source: Callable[[], Api]
        """Returns the cluster from which intentions are imported."""
        self._home = home
        self._written: dict[tuple[str, str], Entry] = {}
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
        for name in CALLERS:
            denial = {"Name": "*", "Action": "deny"}
            self.api.put("/v1/config", {"Kind": INTENTIONS, "Name": name, "Sources": [denial]})
        listeners = [
            {"Name": kind, "Protocol": "http", "Port": self.ports[GATEWAY, "api", Pairing(BUILTIN, kind)]}
            for kind in KINDS
        ]
        self.api.put("/v1/config", {"Kind": "api-gateway", "Name": GATEWAY, "Listeners": listeners})
        keys = {"Local": {"JWKS": base64.b64encode(json.dumps({"keys": [SIGNER.jwk()]}).encode()).decode()}}
        provider = {"Kind": "jwt-provider", "Name": "login", "Issuer": "login", "JSONWebKeySet": keys}
        self.api.put("/v1/config", provider | {"Forwarding": {"ClaimHeaders": [{"Name": CLAIM, "Path": ["role"]}]}})

    def _marked(self, entry: Entry) -> Entry:
        """Put the write's number in a harmless setting, which shows when a destination's Envoy has got it."""
        return entry | {"Config": entry["Config"] | {"local_connect_timeout_ms": 1000 * (MARK_S + self._runs)}}

    def configure(
        self, entries: Sequence[Entry], health: Mapping[str, str], protocol: str, way: str = "batch"
    ) -> None:
        """Replace all entries and intentions, and wait until the Envoys have applied them."""
        self._runs += 1
        for (name, status), kind in product(sorted(health.items() - self._health.items()), KINDS):
            self.api.put(f"/v1/agent/check/update/service:{name}-{kind}", {"Status": status})
        self._health = dict(health)
        written = self._for_both_kinds(entries, protocol)
        intentions = _with_unused_calls_denied([written.pop(key) for key in list(written) if key[0] == INTENTIONS])
        changes: list[Entry] = [
            {"ConfigEntry": item} for key, item in written.items() if item != self._written.get(key)
        ]
        for kind, name in sorted(self._written.keys() - written.keys()):
            changes.append({"Verb": "delete", "ConfigEntry": {"Kind": kind, "Name": name}})
        for row in self.api.intentions.all().rows():
            if row["DestinationName"] not in CALLERS:
                changes.append({"Verb": "delete", "Intention": {"ID": row["ID"]}})
        self._written = written
        self.warnings = []
        with WarningsTo(self.warnings.append):
            self.api.put("/v1/batch", changes)
            if way == "import":
                ways.import_from(self.import_source(), self.api, intentions)
            else:
                ways.write(self.api, intentions, way, self._home / "intentions.json")
        routers = [{"ConfigEntry": item} for key, item in written.items() if key[0] == "service-router"]
        self.warnings += self.api.config.batch_warnings(routers) if routers else ()  # a response has only a few
        self.api.config.put(self._marked(written["proxy-defaults", "global"]))
        app_cluster = "config_dump?resource=dynamic_active_clusters&name_regex=local_app"
        self._wait_for_text(INSTANCES, app_cluster, f'"{MARK_S + self._runs}s"')
        self._wait_for_text(CALLERS, "clusters", f"run{self._runs}-")
        self._wait_until_settled()

    def names_only_former_subsets(self, text: str) -> bool:
        """Whether a text names subsets, and all of them belong to earlier configurations."""
        runs = re.findall(r"subset run(\d+)-", text)
        return bool(runs) and str(self._runs) not in runs

    def _for_both_kinds(self, entries: Sequence[Entry], protocol: str) -> dict[tuple[str, str], Entry]:
        """Return a seed's entries, with the names that this run uses."""
        result = {}
        for kind in KINDS:
            route = {"Kind": "http-route", "Name": "api", "Rules": [{"Services": [{"Name": "api"}]}]}
            route["Parents"] = [{"Name": GATEWAY, "SectionName": kind}]
            text = json.dumps(entries if protocol == "tcp" else [*entries, route])
            text = text.replace("SUBSET", f"run{self._runs}")
            text = re.sub('("(?:Name|Service)": "(?:api|alt|front))"', rf'\1-{kind}"', text)
            result |= {(entry["Kind"], entry["Name"]): entry for entry in json.loads(text)}
        return result

    def wait_for_inbound(self, service: str, text: str) -> None:
        """Wait until a service's Envoys have a text in their configuration."""
        envoys = [name for name in self.admin_ports if name.startswith(service)]
        assert envoys
        self._wait_for_text(envoys, "config_dump", text)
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


def _with_unused_calls_denied(entries: Sequence[Entry]) -> list[Entry]:
    """Return ``service-intentions`` with a source for each instance, and the denials that spare Envoy some chains."""
    services = sorted({f"{name[:3]}-{kind}" for name, kind in product(INSTANCES, KINDS)})
    unused = [{"Name": name, "Action": "deny"} for name in services]
    sources: dict[str, list[Entry]] = {name: list(unused) for name in services if name.endswith(ENVOY)}
    for entry in entries:
        for source in entry["Sources"]:
            names = dict.fromkeys(source["Name"].replace(KIND, kind) for kind in KINDS)
            sources.setdefault(entry["Name"], []).extend(source | {"Name": name} for name in names)
    return [{"Kind": INTENTIONS, "Name": name, "Sources": items} for name, items in sources.items()]


@contextmanager
def paired_mesh(home: Path, program: Sequence[str] = LICTOR, *, default_allow: bool = False) -> Iterator[PairedMesh]:
    """Run the mesh with this checkout's program, or a release's."""
    home.mkdir(exist_ok=True)
    policy = f'default_intention_policy = "{"allow" if default_allow else "deny"}"'
    with dev_agent(home, "-hcl", policy, program=program) as address, ExitStack() as stack:
        mesh = PairedMesh(address, home, default_allow=default_allow)
        (home / "source").mkdir()
        mesh.import_source = cache(lambda: Api(stack.enter_context(dev_agent(home / "source")), wait_s=PATIENCE_S))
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
