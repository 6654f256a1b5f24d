"""Measure an Envoy's memory with many callers, and what a change of one caller's permissions costs it.

    python -m benchmarks.proxy.envoy_callers [--callers 100,1000] [--lictor PROGRAM]

Envoy has four threads, and each caller has one instance. First no caller has permissions on paths, then one, and then
all. The change denies one more path to one caller.
"""

import argparse
import itertools
import socketserver
import statistics
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import psutil

from benchmarks.support import results
from benchmarks.support.cpu_time import cpu_s
from cli.api.client import Api
from cli.commands.connect.envoy import find_binary
from tests.support.apps.threads import serving
from tests.support.envoy.permissions import App, Caller, Sidecars, rules
from tests.support.nodes.agent_process import LICTOR
from tests.support.nodes.dev_agent import dev_agent, running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

THREADS = 4
CHANGES = 3
QUIET_S = 2.0
"""Envoy has settled once it has been nearly idle for this long. That is more than its drain time."""
IDLE_CORES = 0.02


class Site:
    """The service behind Envoy, with its callers. ``web`` is the one that sends requests."""

    def __init__(self, api: Api, caller: Caller, envoy: psutil.Process, others: Sequence[str]) -> None:
        self._api = api
        self._caller = caller
        self._envoy = envoy
        self._others = others
        self._paths = (f"/denied-{number}" for number in itertools.count())

    def permit(self, *, for_web: bool, for_others: bool) -> float:
        """Give these callers permissions on paths, and allow the rest. Return the CPU seconds that Envoy needs."""
        path = next(self._paths)
        sources = [_source(name, "/admin" * for_others) for name in self._others]
        sources.append(_source("web", path * for_web))
        before = cpu_s([self._envoy.pid])
        self._api.put("/v1/config", {"Kind": "service-intentions", "Name": "site", "Sources": sources})
        expected = [200, 403 if for_web else 200]
        wait_until(lambda: [self._status("/"), self._status(path)] == expected, 5 * PATIENCE_S)
        while True:
            used = cpu_s([self._envoy.pid])
            time.sleep(QUIET_S)
            if cpu_s([self._envoy.pid]) - used < IDLE_CORES * QUIET_S:
                return used - before

    def _status(self, path: str) -> int:
        return self._caller.status(("GET", path, ()))

    @property
    def megabytes(self) -> float:
        return float(self._envoy.memory_info().rss / 2**20)


def _source(name: str, denied_path: str) -> dict[str, Any]:
    if not denied_path:
        return {"Name": name, "Action": "allow"}
    return {"Name": name, "Permissions": rules("deny", PathPrefix=denied_path)}


def register_caller(api: Api, name: str, port: int) -> None:
    """Register the sidecar of a caller's only instance."""
    proxy = {"DestinationServiceName": name, "DestinationServiceID": f"{name}-1"}
    service = {"Kind": "connect-proxy", "Service": f"{name}-sidecar-proxy", "Port": port, "Proxy": proxy}
    api.put("/v1/catalog/register", {"Node": "callers", "Address": "127.0.0.9", "Service": service})


def _envoy() -> psutil.Process | None:
    return next((item for item in psutil.Process().children(recursive=True) if item.name() == "envoy"), None)


def measure(count: int, program: Sequence[str], home: Path) -> dict[str, float]:
    """Return the figures for this many callers."""
    (port,) = free_ports(1)
    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), App)
    server.daemon_threads = True
    with serving(server) as app, dev_agent(home, program=program) as agent:
        api = Api(agent, wait_s=PATIENCE_S)
        api.put("/v1/config", {"Kind": "service-defaults", "Name": "site", "Protocol": "http"})
        api.put("/v1/agent/service/register", {"Name": "site", "Port": app})
        others = [f"caller-{number}" for number in range(count - 1)]
        for number, name in enumerate([*others, "web"]):
            register_caller(api, name, 30000 + number)
        flags = ["-http-addr", agent, "-sidecar-for", "site", "-public-port", str(port)]
        command = [*program, "connect", "envoy", *flags, "--", "--concurrency", str(THREADS)]
        caller = Sidecars(api, home, {"envoy": port}).callers("web")["envoy"]
        with running(*command, log=home / "envoy.log"), closing(caller):
            site = Site(api, caller, wait_until(_envoy), others)
            site.permit(for_web=False, for_others=False)
            figures = {"none, MiB": site.megabytes}
            for case, for_others in ("one", False), ("all", True):
                site.permit(for_web=True, for_others=for_others)
                figures[f"{case}, MiB"] = site.megabytes
                costs = [site.permit(for_web=True, for_others=for_others) for _ in range(CHANGES)]
                figures[f"{case}, CPU s"] = statistics.median(costs)
            return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--callers", default="100,1000")
    parser.add_argument("--lictor", metavar="PROGRAM", help="the lictor command of another release")
    results.add_option(parser)
    options = parser.parse_args()
    figures: results.Figures = {}
    for count in map(int, options.callers.split(",")):
        with tempfile.TemporaryDirectory() as folder:
            measured = measure(count, [options.lictor] if options.lictor else LICTOR, Path(folder))
        print(f"{count} callers:", ", ".join(f"{name}: {value:.4g}" for name, value in measured.items()), flush=True)
        for name, value in measured.items():
            figures.setdefault(name, {})[str(count)] = value
    results.save(options.result, figures, Envoy=find_binary(""))


if __name__ == "__main__":
    main()
