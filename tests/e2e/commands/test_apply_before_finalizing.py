"""Until an upgrade is finalized, ``apply`` and ``export`` use only what the previous release can store."""

import asyncio
import json

import pytest

from cli.main import main
from node.backend.protocol.operator_rpcs import RaiseFeatureLevel
from node.server.backend.feature_level import FeatureLevel
from raftstate.state import levels
from raftstate.state.commands import KVSet
from tests.support.nodes.federation import federation

pytestmark = pytest.mark.slow

SERVER = "server-1"
ENTRY = {"Kind": "service-intentions", "Name": "shop", "Sources": [{"Name": "web", "Action": "allow"}]}


@pytest.mark.parametrize("is_leader_older", [False, True], ids=["held", "older leader"])
@pytest.mark.parametrize("services", ['service "shop"', 'service_prefix ""'], ids=["one service", "all services"])
async def test_an_entry_with_meta_is_applied_and_exported_as_before(
    tmp_path, capsys, monkeypatch, services, is_leader_older
):
    async def reach(self, request: RaiseFeatureLevel) -> int:
        return 9  # it checks only the other servers

    if is_leader_older:
        monkeypatch.setattr(FeatureLevel, "reach", reach)
    async with federation(tmp_path, datacenters=1, acl=True) as made:
        dc = made["dc1"]
        backend = dc.servers[SERVER].core.backend
        await backend.apply(KVSet(levels.HOLD_KEY, b"3600"))
        await backend.apply(KVSet(levels.KEY, b"9"))
        rules = f'{services} {{ policy = "write" intentions = "write" }}'
        await dc.put("/v1/acl/policy", {"Name": "team", "Rules": rules})
        token = (await dc.put("/v1/acl/token", {"Policies": [{"Name": "team"}]}))["SecretID"]
        flags = ("-http-addr", dc.config.node(SERVER).http_endpoint, "-token", token)
        file = tmp_path / "shop.json"
        file.write_text(json.dumps({**ENTRY, "Meta": {"owner": "ci"}}))
        assert await asyncio.to_thread(main, ["apply", *flags, "-f", str(file)]) == 0
        assert "service-intentions" not in capsys.readouterr().out
        assert await asyncio.to_thread(main, ["export", *flags, "-format", "json", "intentions"]) == 0
        assert list(json.loads(capsys.readouterr().out)) == ["Intentions"]
        file.write_text(json.dumps({"Kind": ENTRY["Kind"], "Name": "shop", "Meta": {"owner": "ops"}}))
        assert await asyncio.to_thread(main, ["apply", *flags, "-f", str(file)]) != 0
        assert "has a Meta without Sources" in capsys.readouterr().err
