"""``lictor sidecars`` names the sidecars whose agent cannot call other clusters."""

from __future__ import annotations

import json
from typing import Any

import pytest

from cli.api.client import Api
from cli.main import main
from node.api.client.response import Response
from proxy.http_client.agent_messages import Headers
from tests.ui import meshes


@pytest.mark.parametrize("links", ["Datacenters", "Peerings", ""])
def test_an_older_agent_is_a_problem_only_with_linked_clusters(
    links: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = [
        meshes.sidecar(service, "n1") | {"Connected": connected, "Configuration": ""}
        for service, connected in (("new", True), ("old", None))
    ]
    bodies: dict[str, Any] = {"/v1/mesh/traffic": {"Sidecars": rows}, "/v1/mesh/status": {links: [{"Name": "eu"}]}}
    responses = {path: Response(200, Headers(), json.dumps(body).encode()) for path, body in bodies.items()}
    monkeypatch.setattr(Api, "get", lambda _, path, *a, **k: responses[path])
    assert main(["sidecars"]) == 0
    marked = [line.split()[0] for line in capsys.readouterr().out.splitlines() if "older release" in line]
    assert marked == (["old"] if links else [])
