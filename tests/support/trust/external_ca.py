"""An external CA, and checks of the certificates under it."""

import asyncio
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from cryptography import x509

from cli.main import main
from tests.support.nodes.federation import Datacenter
from tests.support.nodes.small_mesh import poll
from tests.support.sidecars.linked_mesh import Workload

CONFIGURATION, EXTERNAL = "/v1/connect/ca/configuration", "/v1/connect/ca/external"


def openssl(*words: str | Path, text: str = "") -> str:
    return subprocess.run(["openssl", *words], input=text, capture_output=True, text=True, check=True).stdout


def verifies(chain: str, root: Path) -> bool:
    (file := root.with_name("leaf.pem")).write_text(chain)
    with suppress(subprocess.CalledProcessError):
        return bool(openssl("verify", "-x509_strict", "-CAfile", root, "-untrusted", file, file))
    return False


async def leaf_of(cluster: Datacenter, service: str = "native") -> Any:
    return await cluster.get(f"/v1/agent/connect/ca/leaf/{service}")


async def until_verified(cluster: Datacenter, root: Path) -> Any:
    """Return a leaf of the active root, once it chains to a corporate root."""

    async def read() -> Any:
        leaf, active = await leaf_of(cluster), await active_root(cluster)
        is_current = active["ExternalChain"] and active["ExternalChain"] in leaf["CertPEM"]
        return leaf if is_current and await asyncio.to_thread(verifies, leaf["CertPEM"], root) else None

    leaf = await poll(read)
    own, issuer, *_ = x509.load_pem_x509_certificates(leaf["CertPEM"].encode())
    assert own.issuer.public_bytes() == issuer.subject.public_bytes(), "Go compares the bytes"
    return leaf


async def active_root(cluster: Datacenter) -> Any:
    return (await cluster.get("/v1/connect/ca/roots"))["Roots"][0]


async def findings(cluster: Datacenter) -> dict[str, str]:
    rows = (await cluster.get("/v1/mesh/status?fresh"))["Troubles"]
    return {row["Code"]: row["Text"] for row in rows if row["Code"].startswith("external-ca")}


async def lictor(cluster: Datacenter, *words: str) -> int:
    flags = ["-http-addr", cluster.config.node("server-1").http_endpoint]
    return await asyncio.to_thread(main, [*words[:2], *flags, *words[2:]])


@asynccontextmanager
async def load(*calls: tuple[Workload, str]) -> AsyncIterator[list[bool]]:
    """Make each call again and again on new connections, and collect the outcomes."""
    outcomes: list[bool] = []
    ended = asyncio.Event()

    async def run(caller: Workload, upstream: str) -> None:
        while not ended.is_set():
            outcomes.append(await caller.call(upstream) == f"{upstream}@dc1")
            await asyncio.sleep(0.05)

    for caller, upstream in calls:
        await caller.until_reply(upstream, f"{upstream}@dc1")
    tasks = asyncio.gather(*(run(*call) for call in calls))
    try:
        yield outcomes
    finally:
        ended.set()
        await tasks
