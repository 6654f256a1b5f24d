"""Lictor for :mod:`benchmarks.proxy.data_plane`: sidecars on a fixed configuration, without an agent.

Run as a program, this is one sidecar:

    python -m benchmarks.proxy.data_plane_lictor SPEC.json [--loop sidecar|uvloop]

``LICTOR_PROFILE=PREFIX`` writes a profile of each sidecar when it is stopped.
"""

import argparse
import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from functools import partial
from pathlib import Path

import msgspec

from benchmarks.support.checkouts import benchmark_module
from proxy.net.event_loop import SidecarLoop
from proxy.roles.options import OFF, SidecarOptions
from proxy.runtime.proxy import Proxy
from proxy.workers.supervisor import WorkerGroup
from raftstate.model.proxy.sidecar import Endpoint, SidecarSelf, SidecarUpdate, SidecarUpstream
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.trust.certs import TestCA

ROOT = Path(__file__).resolve().parents[2]


class Settings(msgspec.Struct, frozen=True):
    """What the sidecars of a pair have in common."""

    protocol: str = "tcp"
    loop: str = "sidecar"
    workers: int = 1
    access_log: bool = False
    method: str = "GET"
    """Of the requests that the called sidecar admits."""
    launcher: tuple[str, ...] = ()
    """A command that runs each sidecar, such as a profiler."""


class Spec(msgspec.Struct, frozen=True):
    """The configuration of one sidecar."""

    public_port: int
    upstreams: tuple[tuple[str, str, int], ...]
    update: SidecarUpdate
    workers: int = 1
    access_log: str = ""
    admin_port: int = OFF
    gateway_port: int = 0
    """The port on which a mesh gateway listens."""


def start(
    directory: Path,
    ca: TestCA,
    app_port: int,
    ports: Sequence[int],
    name: str,
    settings: Settings,
    *,
    only_caller: bool = False,
    root: Path = ROOT,
) -> list[subprocess.Popen[bytes]]:
    """Start a pair, or only the outbound sidecar. ``ports``: the inbound sidecar's, the caller's upstream, and the
    caller's own. ``root`` is the checkout to run.
    """
    public, upstream, own_public = ports
    intention = Intention(source_name="web", destination_name="backend", action="allow")
    if settings.protocol != "tcp":
        allowed = Permission("allow", HTTPMatch(path_prefix="/", methods=(settings.method,)))
        intention = msgspec.structs.replace(intention, action="", permissions=(allowed,))
    update = partial(first_update, ca, intention, settings.protocol)
    endpoint = Endpoint("n", "127.0.0.1", public, "backend", "backend-1")
    to_backend = SidecarUpstream(
        "backend", "backend", "127.0.0.1", upstream, settings.protocol, endpoints=(endpoint,)
    )
    to_upstream = (("backend", "127.0.0.1", upstream),)
    sides = {
        "server": Spec(public, (), update("backend", public, app_port, ())),
        "client": Spec(own_public, to_upstream, update("web", own_public, 0, (to_backend,))),
    }
    if only_caller:
        del sides["server"]
    processes = []
    for side, spec in sides.items():
        path = directory / f"{name}-{side}.json"
        log = f"{directory}/{name}-{side}.log" if settings.access_log else ""
        path.write_bytes(msgspec.json.encode(msgspec.structs.replace(spec, workers=settings.workers, access_log=log)))
        module = benchmark_module(root, "data_plane_lictor")
        command = [sys.executable, "-m", module, str(path), "--loop", settings.loop]
        processes.append(subprocess.Popen([*settings.launcher, *command], cwd=root))
    return processes


def first_update(
    ca: TestCA, intention: Intention, protocol: str, service: str, port: int, local: int,
    upstreams: tuple[SidecarUpstream, ...],
) -> SidecarUpdate:  # fmt: skip
    """Return the complete configuration for a sidecar of ``service``, whose app listens on ``local``."""
    me = SidecarSelf(
        proxy_id=f"{service}-1-sidecar-proxy", service=service, service_id=f"{service}-1", node="n",
        datacenter="dc1", trust_domain=ca.trust_domain, public_address="127.0.0.1", public_port=port,
        local_address="127.0.0.1", local_port=local, protocol=protocol,
    )  # fmt: skip
    return SidecarUpdate(
        version=1, self=me, leaf=ca.leaf(service, f"{service}-1"), roots=(ca.root_pem,), default_allow=False,
        intentions=(intention,), revocations=(), upstreams=upstreams,
    )  # fmt: skip


def new_loop(name: str) -> asyncio.AbstractEventLoop:
    if name == "uvloop":
        import uvloop

        return uvloop.new_event_loop()
    return SidecarLoop()


async def run_sidecar(spec: Spec) -> None:
    """Run one sidecar until it is killed."""
    options = SidecarOptions(
        public_port=spec.public_port,
        upstreams=spec.upstreams,
        access_log=spec.access_log,
        admin_port=spec.admin_port,
        mesh_gateway_addresses=(("127.0.0.1", spec.gateway_port),) if spec.gateway_port else (),
    )
    sidecar = Proxy(options) if spec.workers == 1 else WorkerGroup(options, spec.workers)
    await sidecar.bind()

    async def updates() -> AsyncIterator[SidecarUpdate]:
        yield spec.update
        await asyncio.Event().wait()

    await sidecar.run(updates())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("spec", type=Path)
    parser.add_argument("--loop", default="sidecar", choices=("sidecar", "uvloop"))
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    if profile := os.environ.get("LICTOR_PROFILE"):
        import cProfile

        profiler = cProfile.Profile()

        def stop(*_: object) -> None:
            profiler.disable()
            profiler.dump_stats(f"{profile}-{options.spec.stem}")
            os._exit(0)

        signal.signal(signal.SIGTERM, stop)
        profiler.enable()
    spec = msgspec.json.decode(options.spec.read_bytes(), type=Spec)
    with asyncio.Runner(loop_factory=partial(new_loop, options.loop)) as runner:
        runner.run(run_sidecar(spec))


if __name__ == "__main__":
    main()
