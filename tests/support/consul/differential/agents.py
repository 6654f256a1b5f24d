"""Starts the agents of a comparison."""

import json
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

from tests.support.api.acl import ROOT
from tests.support.consul.differential.comparison import Comparison
from tests.support.consul.differential.deliberate import DELIBERATE
from tests.support.consul.differential.intended import INTENDED, OPT_INS
from tests.support.consul.differential.old_consul import ONLY_IN_OLD_CONSUL
from tests.support.consul.differential.product import Connection, Product
from tests.support.consul.differential.steps import AGENT
from tests.support.nodes.dev_agent import LICTOR, running
from tests.support.nodes.released import command, released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

START_S = 600.0
"""A search may run at a low priority on a busy machine."""


@contextmanager
def comparison(directory: Path, consul: Sequence[str] = ()) -> Iterator[Comparison]:
    """Compare with a Consul program. Without one, compare an upgraded cluster with the last release.

    With `LICTOR` in Consul's place, the rows must change nothing. That tests those which Consul 1.7 does not reach.
    """
    program = consul or command(released(), "-m", "cli")
    is_old = bool(consul) and "Consul v1.7." in subprocess.check_output([*consul, "version"], text=True)
    table = DELIBERATE + ONLY_IN_OLD_CONSUL * is_old if consul else INTENDED

    def start(stack: ExitStack, name: str, program: Sequence[str]) -> Product:
        stack.close()
        started = stack.enter_context(product(directory / name, program, is_old=is_old))
        if not consul and program is LICTOR:
            started.call("PUT", "config", {"Kind": "mesh", "NewDefaults": dict.fromkeys(OPT_INS, False)})
        return started

    with ExitStack() as reference, ExitStack() as lictor, ThreadPoolExecutor(1) as thread:
        yield Comparison(
            partial(start, reference, "reference", program), partial(start, lictor, "lictor", LICTOR), table, thread
        )


@contextmanager
def product(directory: Path, program: Sequence[str] = LICTOR, *, is_old: bool = False) -> Iterator[Product]:
    """Run a development agent. Both products get the same configuration."""
    http, dns, server, serf = free_ports(4)
    config = {
        "node_name": AGENT,
        "bind_addr": "127.0.0.1",
        "primary_datacenter": "dc1",
        "ports": {"http": http, "dns": dns, "server": server, "serf_lan": serf, "serf_wan": -1, "grpc": -1},
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"master": ROOT, "agent": ROOT}},
        "check_update_interval": "0s",
        "session_ttl_min": "1s",
        "disable_update_check": True,
        "log_level": "err",
    }
    directory.mkdir(exist_ok=True)
    (directory / "agent.json").write_text(json.dumps(config))
    address = f"127.0.0.1:{http}"
    with running(*program, "agent", "-dev", "-config-file", str(directory / "agent.json"), log=directory / "log"):
        wait_until(lambda: _is_ready(address), START_S, what=f"the start of {directory}", ignoring=(OSError,))
        with closing(Product(address, dns, is_old=is_old)) as started:
            yield started


def _is_ready(address: str) -> bool:
    signs = {
        "acl/policies": "global-management",
        "connect/ca/roots": "CERTIFICATE",
        "health/service/consul": "serfHealth",
        "catalog/nodes": "'lan'",
    }
    with closing(Connection(address, timeout=PATIENCE_S)) as connection:
        for path, sign in signs.items():
            connection.ask("GET", path, None, ROOT)
            if sign not in str(connection.reply().body):
                return False
    return True
