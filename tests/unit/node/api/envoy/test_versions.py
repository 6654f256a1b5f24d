"""An Envoy of an unsupported version is still served, with a warning in its health check."""

import json
import re
from pathlib import Path

import grpc
import pytest

from node.api.envoy import messages, types
from node.api.envoy.resources import resources
from node.api.envoy.server import ADS_SERVICE, XdsServer
from node.version import ENVOY_VERSION_MIN, ENVOY_VERSIONS, unsupported_envoy
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.api.http_api import serving
from tests.support.envoy.xds import make_snapshot
from tests.support.promises import PATIENCE_S, eventually

SIDECAR = {"ID": "web-1", "Name": "web", "Port": 80, "Connect": {"SidecarService": {"Port": 21999}}}


def test_only_versions_that_the_agent_lists_are_supported() -> None:
    assert not any(unsupported_envoy(tuple(map(int, one.split(".")))) for one in ENVOY_VERSIONS)
    assert [unsupported_envoy(one) for one in ((), (0, 0, 0), ENVOY_VERSION_MIN, (1, 40, 0), (2, 0, 0))] == [""] * 5
    assert unsupported_envoy((1, 38, 3)).startswith("Envoy 1.38.3 is not supported")


async def test_the_sidecars_check_names_an_old_version(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", SIDECAR)
        server = XdsServer(node.agent)
        port = await server.start("127.0.0.1", 0)
        try:
            async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                call = channel.stream_stream(
                    f"/{ADS_SERVICE}/DeltaAggregatedResources",
                    request_serializer=messages.DeltaRequest.SerializeToString,
                    response_deserializer=messages.DeltaResponse.FromString,
                )(timeout=PATIENCE_S)
                request = messages.DeltaRequest(type_url=types.LISTENER)
                request.node.id = "web-1-sidecar-proxy"
                version = request.node.user_agent_build_version.version
                version.major_number, version.minor_number, version.patch = 1, 38, 3
                await call.write(request)

                def outputs() -> list[str]:
                    return [f"{one.row.status} {one.row.output}" for one in node.agent.local.checks.values()]

                await eventually(lambda: any("Envoy 1.38.3 is not supported" in one for one in outputs()))
                assert any(one.startswith("passing ") and "1.38.3" in one for one in outputs()), "its calls go on"
                assert "1.38.3 is not supported" in caplog.text
                call.cancel()
        finally:
            await server.stop()


def test_an_old_version_accepts_only_the_upgrade_for_which_it_awaits_the_app() -> None:
    snapshot = make_snapshot(Intention("*", "*", permissions=(Permission("allow", HTTPMatch(path_prefix="/a")),)))

    def upgrades(version: tuple[int, ...]) -> set[str]:
        listener = resources(snapshot, envoy_version=version)[types.LISTENER][types.MESH_LISTENER]
        return set(re.findall(r'"upgrade_type": "(.*?)"', json.dumps(listener)))

    assert upgrades((1, 39, 0)) == {"websocket"}
    assert upgrades(ENVOY_VERSION_MIN) == upgrades((0, 0, 0)) == {"websocket", "tcp", "spdy/3.1"}
