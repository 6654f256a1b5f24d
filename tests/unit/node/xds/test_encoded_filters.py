"""Filters for many permissions are encoded outside the event loop."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest

from node.xds import messages, types
from node.xds.encoded_filters import INLINE_PERMISSIONS_MAX
from raftstate.model.intention import HTTPMatch, Intention, Permission
from raftstate.model.sidecar import SidecarUpdate
from tests.unit.node.xds.test_filter_updates import connected
from tests.unit.node.xds.test_rejections import ALLOW, OTHER

RBAC = f"{types.HTTP_RBAC}:web"


@pytest.mark.parametrize("count", [INLINE_PERMISSIONS_MAX, INLINE_PERMISSIONS_MAX + 1])
def test_only_small_filters_are_encoded_on_the_event_loop(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    session = connected(ALLOW, [0.0], RBAC).session
    encode, threads = messages.encode, set()

    def recording(type_url: str, resource: dict[str, Any]) -> Any:
        if type_url == types.EXTENSION:
            threads.add(threading.current_thread())
        return encode(type_url, resource)

    monkeypatch.setattr(messages, "encode", recording)
    permissions = tuple(Permission("allow", HTTPMatch(path_exact=f"/page-{number}")) for number in range(count))
    session.update(SidecarUpdate(version=2, intentions=(Intention("web", "backend", permissions=permissions), OTHER)))
    asyncio.run(session.encode_large_filters())
    (sent,) = [row for response in session.responses() for row in response.resources if row.name == RBAC]
    assert f"/page-{count - 1}".encode() in sent.resource.value
    assert (threading.current_thread() in threads) is (count <= INLINE_PERMISSIONS_MAX)
