"""Peers whose certificates and TLS settings have the form of Consul's: see ``peer.go``."""

import asyncio
import contextlib
import subprocess
from collections.abc import AsyncIterator
from functools import cache
from pathlib import Path

from tests.support.nodes.processes import need
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S
from tests.support.trust.certs import TestCA


@cache
def _program(directory: Path) -> Path:
    """Build the peer, once per pytest run."""
    need("go")
    program = directory / "consul_peer"
    subprocess.run(["go", "build", "-o", str(program), str(Path(__file__).with_suffix(".go"))], check=True)
    return program


@contextlib.asynccontextmanager
async def consul_peer(directory: Path, ca: TestCA, service: str, mode: str, *arguments: str) -> AsyncIterator[int]:
    """Run a peer with a service's identity in ``directory``; yield its listening port."""
    program = await asyncio.to_thread(_program, directory)
    leaf = ca.leaf(service, subject=False)
    home = directory / f"{service}-{mode}"
    home.mkdir(exist_ok=True)
    (home / "leaf.pem").write_text(leaf.cert_pem + leaf.private_key_pem)
    (home / "roots.pem").write_text(ca.root_pem)
    (port,) = free_ports(1)
    process = await asyncio.create_subprocess_exec(
        program, mode, f"127.0.0.1:{port}", *arguments, cwd=home, stdout=asyncio.subprocess.PIPE
    )
    try:
        assert process.stdout is not None
        async with asyncio.timeout(PATIENCE_S):
            assert await process.stdout.readline() == b"listening\n"
        yield port
    finally:
        process.kill()
        await process.wait()
