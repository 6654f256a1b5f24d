"""Shared helpers for tests of the ACL HTTP API."""

import json
from typing import Any

from tests.support.api.acl import ROOT, ask
from tests.support.api.http_api import Node

N1 = {"NodeName": "n1", "Datacenter": "dc1"}


async def put(node: Node, path: str, body: Any = None, token: str = ROOT) -> Any:
    status, text, _ = await ask(node, "PUT", path, token, json=body)
    assert status == 200, (path, status, text)
    return json.loads(text) if text else None


async def get(node: Node, path: str, token: str = ROOT) -> Any:
    status, text, _ = await ask(node, "GET", path, token)
    assert status == 200, (path, status, text)
    return json.loads(text)
