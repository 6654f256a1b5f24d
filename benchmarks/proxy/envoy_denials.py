"""Measure what closing denied TCP connections costs an Envoy that has its default drain time.

    python -m benchmarks.proxy.envoy_denials [--callers 10,500] [--denials 250] [--lictor PROGRAM]

Each caller has one instance. One service is denied, then one instance, and then many instances in a row.
"""

import argparse
import json
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import psutil

from benchmarks.proxy.envoy_callers import register_caller
from benchmarks.support import results
from benchmarks.support.cpu_time import cpu_s
from cli.api.client import Api
from cli.commands.connect.envoy import find_binary
from tests.support.envoy.sidecars import GREETING, echo, first_words, tls_from
from tests.support.nodes.agent_process import LICTOR
from tests.support.nodes.dev_agent import dev_agent, running, typed
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

IDLE_S = 10.0


def _deny(api: Api, sources: Sequence[str]) -> float:
    """Return the seconds from the last write until Envoy has applied it."""
    for source in sources:
        api.put("/v1/connect/intentions/exact", {"Action": "deny"}, {"source": source, "destination": "db"})
    start = time.monotonic()
    _await_applied(api)
    return time.monotonic() - start


def _await_applied(api: Api) -> None:
    def verdict() -> str:
        return str(api.get("/v1/connect/enforcement", {"service": "db", "wait": "5s"}).json()["Verdict"])

    wait_until(lambda: verdict() in ("enforced", "unconfirmed"), 5 * PATIENCE_S)


def measure(count: int, denials: int, program: Sequence[str], home: Path) -> dict[str, float]:
    """Return the figures for this many callers."""
    (port,) = free_ports(1)
    with echo() as app, dev_agent(home, program=program) as agent:
        api = Api(agent, wait_s=PATIENCE_S)
        sidecar = {"SidecarService": {"Port": port}}
        api.put("/v1/agent/service/register", {"Name": "db", "Port": app, "Connect": sidecar})
        names = [f"caller-{number}" for number in range(count)]
        for number, name in enumerate(names):
            register_caller(api, name, 30000 + number)
        sources = [{"Name": name, "Action": "allow"} for name in names]
        api.put("/v1/config", {"Kind": "service-intentions", "Name": "db", "Sources": sources})
        config = json.loads(typed(agent, program, "connect", "envoy", "-sidecar-for", "db", "-bootstrap"))
        config["admin"]["address"]["socket_address"]["port_value"] = 0
        (file := home / "bootstrap.json").write_text(json.dumps(config))
        tls = tls_from(api, home, names[-1])
        flags = ("-c", str(file), "--concurrency", "2", "--disable-hot-restart")
        with running(find_binary(""), *flags, log=home / "envoy.log") as envoy:
            wait_until(lambda: first_words(port, tls) == GREETING)
            _await_applied(api)
            time.sleep(IDLE_S / 2)
            started_s = cpu_s([envoy.pid])
            time.sleep(IDLE_S)
            idle_cores = (cpu_s([envoy.pid]) - started_s) / IDLE_S
            figures = {"start, CPU s": started_s, "idle, % of a core": 100 * idle_cores}
            figures["MiB"] = psutil.Process(envoy.pid).memory_info().rss / 2**20
            instances = [f"{name}:{name}-1" for name in names[1:-1]]
            cases = {"service": names[:1], "instance": instances[:1], "in a row": instances[1 : denials + 1]}
            agent_pids = [item.pid for item in psutil.Process().children() if item.pid != envoy.pid]
            for case, denied in (cases | {"one more": names[1:2]}).items():
                envoy_s = cpu_s([envoy.pid])
                agent_s = cpu_s(agent_pids)
                figures[f"{case}, s"] = _deny(api, denied)
                figures[f"{case}, Envoy's CPU s"] = cpu_s([envoy.pid]) - envoy_s
                figures[f"{case}, the agent's CPU s"] = cpu_s(agent_pids) - agent_s
            figures["afterwards, MiB"] = psutil.Process(envoy.pid).memory_info().rss / 2**20
            if first_words(port, tls) != GREETING:
                raise RuntimeError("an allowed caller gets no response")
            return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--callers", default="10,500")
    parser.add_argument("--denials", type=int, default=250)
    parser.add_argument("--lictor", metavar="PROGRAM", help="the lictor command of another release")
    results.add_option(parser)
    options = parser.parse_args()
    figures: results.Figures = {}
    for count in map(int, options.callers.split(",")):
        with tempfile.TemporaryDirectory() as folder:
            measured = measure(count, options.denials, [options.lictor] if options.lictor else LICTOR, Path(folder))
        print(f"{count} callers:", ", ".join(f"{name}: {value:.4g}" for name, value in measured.items()), flush=True)
        for name, value in measured.items():
            figures.setdefault(name, {})[str(count)] = value
    results.save(options.result, figures, Envoy=find_binary(""))


if __name__ == "__main__":
    main()
