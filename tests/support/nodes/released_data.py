"""The directories that releases have written: a server, a client agent, a backup, and the API's answers.

    python -m tests.support.nodes.released_data VERSION COMMIT

runs that release, and adds its archive to ``tests/data/released``. The keys and tokens in it were made for it.
"""

import json
import signal
import sys
import tarfile
import tempfile
import urllib.error
import urllib.request
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from node.config.file import load_config
from node.security.tls.certificates import ensure_local_pki
from tests.support.nodes.agent_process import AgentProcess
from tests.support.nodes.released import Release, command, released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

FOLDER = Path(__file__).parents[2] / "data" / "released"
_WITH_EARLY_SNAPSHOT = """
import runpy
from raftstate.replica.replica import Replica
Replica.__init__.__kwdefaults__["snapshot_entries"] = 60
runpy.run_module("cli", run_name="__main__", alter_sys=True)
"""
_SIDECAR = {"Check": {"TTL": "1h"}, "Proxy": {"Upstreams": [{"DestinationName": "db", "LocalBindPort": 9000}]}}
_SOURCES = [{"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/v1"}}]}]
_PROVIDER = {"Issuer": "sso", "JSONWebKeySet": {"Remote": {"URI": "https://sso.example/keys"}}}
_ENTRIES = (
    {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
    {"Kind": "service-defaults", "Name": "api", "Protocol": "http"},
    {"Kind": "service-resolver", "Name": "api", "Subsets": {"v1": {"Filter": "Service.Meta.version == v1"}}},
    {"Kind": "service-splitter", "Name": "api", "Splits": [{"Weight": 100, "ServiceSubset": "v1"}]},
    {"Kind": "service-intentions", "Name": "api", "Sources": _SOURCES},
    {"Kind": "jwt-provider", "Name": "sso", **_PROVIDER},
    {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": 8080, "Protocol": "http"}]},
    {"Kind": "terminating-gateway", "Name": "out", "Services": [{"Name": "mail"}]},
)
_WRITES: tuple[tuple[str, str, Any], ...] = (
    ("PUT", "agent/service/register", {"Name": "web", "Port": 8000, "Connect": {"SidecarService": _SIDECAR}}),
    ("PUT", "agent/service/register", {"Name": "db", "Port": 5432, "Tags": ["main"], "Meta": {"zone": "é"}}),
    ("PUT", "catalog/register", {"Node": "external", "Address": "192.0.2.1", "Service": {"Service": "mail"}}),
    *(("PUT", "config", entry) for entry in _ENTRIES),
    ("POST", "connect/intentions", {"SourceName": "web", "DestinationName": "db", "Action": "allow"}),
    ("POST", "query", {"Name": "main-db", "Service": {"Service": "db", "Tags": ["main"]}}),
    ("PUT", "acl/policy", {"Name": "reader", "Rules": 'key_prefix "app/" { policy = "read" }'}),
    ("PUT", "acl/role", {"Name": "web", "ServiceIdentities": [{"ServiceName": "web"}]}),
    ("PUT", "acl/token", {"Description": "reader", "Policies": [{"Name": "reader"}]}),
    *(("PUT", f"kv/app/{number}?flags={number}", f"value {number}") for number in range(60)),
    ("DELETE", "kv/app/1?recurse", None),
    ("POST", "connect/intentions", {"SourceName": "*", "DestinationName": "db", "Action": "deny"}),
)
"""A release that lacks a feature rejects its write."""
_READS = (
    *("kv/app/?recurse", "session/list", "connect/intentions", "query", "acl/policies", "acl/roles", "acl/tokens"),
    *("agent/services", "catalog/service/web", "catalog/service/db", "catalog/service/mail", "connect/ca/roots"),
    *(f"config/{entry['Kind']}" for entry in _ENTRIES),
)


class Site:
    """The directory of a cluster with one server and one client agent."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.token = (directory / "token").read_text()
        self._port = 0

    @contextmanager
    def running(self, program: Sequence[str], ending: signal.Signals = signal.SIGTERM) -> Iterator[None]:
        """Run both nodes on free ports. Expired node certificates are replaced first."""
        rpc_port, self._port = free_ports(2)
        config = self.directory / "cluster.toml"
        config.write_text(
            '[cluster]\ndata_dir = "data"\ntls_dir = "tls"\n'
            'acl_enabled = true\nacl_default_policy = "allow"\nacl_token_file = "token"\n'
            f'[nodes.server]\nrole = "server"\nrpc_port = {rpc_port}\nhttp_port = 0\ndns_port = 0\n'
            f'[nodes.client]\nrole = "client"\nhttp_port = {self._port}\ndns_port = 0\n'
        )
        ensure_local_pki(load_config(config))
        with ExitStack() as stack:
            for name in ("server", "client"):
                log = self.directory / f"{name}.log"
                agent = AgentProcess(log, "-config", str(config), "-node", name, program=program)
                stack.callback(agent.end, ending)
            wait_until(self._is_ready, explain=log.read_text)
            yield

    def _is_ready(self) -> bool:
        with suppress(OSError):
            return bool(self.get("connect/ca/roots")["Roots"] and self.get("catalog/node/client"))
        return False

    def call(self, method: str, path: str, body: Any = None) -> bytes:
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        url = f"http://127.0.0.1:{self._port}/v1/{path}"
        request = urllib.request.Request(url, data, {"X-Consul-Token": self.token}, method=method)
        try:
            with urllib.request.urlopen(request, timeout=PATIENCE_S) as response:
                return response.read()
        except urllib.error.HTTPError as error:
            error.close()
            raise

    def get(self, path: str) -> Any:
        return json.loads(self.call("GET", path))


def _fill(site: Site) -> dict[str, Any]:
    """Write objects of many kinds, and return the answers about them."""
    for method, path, body in _WRITES:
        try:
            site.call(method, path, body)
        except urllib.error.HTTPError as error:
            print(f"{path} {body}: {error}")
    session = json.loads(site.call("PUT", "session/create", {"Node": "external", "NodeChecks": []}))["ID"]
    site.call("PUT", f"kv/app/lock?acquire={session}", b"held")
    wait_until(lambda: site.get("catalog/service/web-sidecar-proxy") and site.get("catalog/service/db"))
    wait_until(lambda: list(site.directory.glob("data/server/raft/snapshots/*.snapshot")))
    answers = {}
    for path in _READS:
        with suppress(urllib.error.HTTPError):
            answers[path] = site.get(path)
    return answers


def record(release: Release) -> None:
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        (directory / "token").touch(0o600)
        (directory / "token").write_text(str(uuid.uuid4()))
        site = Site(directory)
        with site.running(command(released(release), "-c", _WITH_EARLY_SNAPSHOT)):
            (directory / "answers.json").write_text(json.dumps(_fill(site), indent=1))
            (directory / "backup.snap").write_bytes(site.call("GET", "snapshot"))
        with tarfile.open(FOLDER / f"{release.version}.tar.xz", "w:xz") as archive:
            for name in ("token", "tls", "data", "backup.snap", "answers.json"):
                archive.add(directory / name, name)


if __name__ == "__main__":
    record(Release(sys.argv[2], 0, sys.argv[1]))
