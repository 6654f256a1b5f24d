"""An agent keeps no state for deregistered services."""

import gc
import logging
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import pytest

from node.backend.state_reads.live_views import View, Views
from tests.support.api.http_api import serving
from tests.support.api.local_backend import LocalBackend
from tests.support.promises import eventually

GONE = "gone-7b1f"
STRANGE = (type, FunctionType, ModuleType, logging.Logger, LocalBackend, View, Views)
"""What the agent leads to and is not its own memory: views hold the latest rows of the servers, loggers lead to what
pytest captures."""


def texts_within(root: object) -> set[str]:
    """Return the texts with `GONE` to which an object leads."""
    seen, left, found = set(), [root], set()
    while left:
        one: Any = left.pop()
        if id(one) in seen or isinstance(one, STRANGE):
            continue
        seen.add(id(one))
        if isinstance(one, str):
            found |= {one} if GONE in one else set()
        else:
            left.extend(gc.get_referents(one))
    return found


@pytest.mark.slow
async def test_ids_of_removed_services_are_forgotten(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for at in range(3):
            # Kept in no variable: the event loop leads to this task, and so to what it has in its variables.
            await node.put(
                "/v1/agent/service/register",
                {
                    "Name": f"{GONE}-{at % 2}",
                    "ID": f"{GONE}-{at}",
                    "Port": 80,
                    "Check": {"TTL": "60s"},
                    "Connect": {"SidecarService": {}},
                },
            )
            await node.put(f"/v1/agent/check/pass/service:{GONE}-{at}")
            await node.put(f"/v1/agent/service/maintenance/{GONE}-{at}?enable=true")
            assert f"{GONE}-{at}" in texts_within(node.agent)
            await node.put(f"/v1/agent/service/deregister/{GONE}-{at}")
        await eventually(lambda: not texts_within(node.agent))


@pytest.mark.slow
async def test_removed_checks_are_forgotten(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for at in range(3):
            await node.put("/v1/agent/check/register", {"Name": "up", "ID": f"{GONE}-{at}", "TTL": "60s"})
            await node.put(f"/v1/agent/check/warn/{GONE}-{at}?note={GONE}")
            assert f"{GONE}-{at}" in texts_within(node.agent)
            await node.put(f"/v1/agent/check/deregister/{GONE}-{at}")
        await eventually(lambda: not texts_within(node.agent))
