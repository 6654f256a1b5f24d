"""An Envoy of an unsupported version is still served, with a warning in its health check."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from node.api.envoy import messages, types
from node.api.envoy.server import ADS_SERVICE, XdsServer
from node.version import ENVOY_VERSION_MIN, ENVOY_VERSIONS, unsupported_envoy
from tests.support.api.http_api import serving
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
