"""An Envoy receives its configuration and keys only with a token that may act as that service."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from node.api.envoy.lazy_listener import LazyXdsListener
from node.backend.acl.access_control import AccessControl, without_acls
from node.backend.acl.agent_tokens import AgentTokens
from node.backend.acl.tokens import TokenResolver, hash_secret, using_token
from node.config.definitions.services_and_checks import ServiceDefinition
from node.config.input.consul_json import loads
from raftstate.model.proxy.sidecar_headers import ENVOY
from raftstate.model.rows.acl import ServiceIdentity
from raftstate.state.commands import DeleteToken
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.promises import PATIENCE_S

grpc = pytest.importorskip("grpc")

CLUSTERS = "type.googleapis.com/envoy.config.cluster.v3.Cluster"


def delta_of(channel: Any) -> Any:
    from node.api.envoy import messages

    return channel.stream_stream(
        "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources",
        request_serializer=messages.DeltaRequest.SerializeToString,
        response_deserializer=messages.DeltaResponse.FromString,
    )


async def test_an_envoy_stream_requires_a_valid_token(tmp_path: Path) -> None:
    from node.api.envoy import messages
    from node.api.envoy.server import XdsServer

    definition = {
        "Name": "web-sidecar-proxy", "ID": "web-sidecar-proxy", "Kind": "connect-proxy", "Port": 21000,
        "Proxy": {"DestinationServiceName": "web", "DestinationServiceID": "web"},
    }  # fmt: skip
    async with guarded(tmp_path) as node:
        web = {"Name": "web", "Port": 80}
        assert (await ask(node, "PUT", "/v1/agent/service/register", ROOT, json=web))[0] == 200
        right = await token_with(node.backend, "", service_identities=(ServiceIdentity("web"),))
        wrong = await token_with(node.backend, "", service_identities=(ServiceIdentity("db"),))
        server = XdsServer(node.agent, AccessControl(TokenResolver(node.backend), AgentTokens()))
        port = await server.start("127.0.0.1", 0)
        channel = grpc.aio.insecure_channel(f"127.0.0.1:{port}")
        delta = delta_of(channel)

        async def follow(token: str) -> Any:
            call = delta(metadata=[("x-consul-token", token)] if token else [])
            first = messages.DeltaRequest(type_url=CLUSTERS)
            first.node.id = "web-sidecar-proxy"
            first.node.metadata.update({"lictor.definition": json.dumps(definition)})
            await call.write(first)
            return call

        try:
            for token, told in (
                ("", "anonymous token lacks permission 'service:write'"),
                ("no-such-token", "ACL not found"),
                (wrong, "lacks permission 'service:write' on \"web"),
            ):
                call = await follow(token)
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await asyncio.wait_for(call.read(), PATIENCE_S)
                assert caught.value.code() == grpc.StatusCode.PERMISSION_DENIED
                assert told in caught.value.details()
            call = await follow(right)
            assert (await asyncio.wait_for(call.read(), PATIENCE_S)).type_url.endswith("Cluster")
            # A client agent sends these tokens to the servers, to register the sidecar and to sign its certificate.
            assert node.agent.local.services["web-sidecar-proxy"].token == right
            assert node.agent.leaves.entry("web", "web").token == right
            row = node.backend.machine.store.tokens.by_secret_hash[hash_secret(right)]
            await node.backend.apply(DeleteToken(row.accessor_id))
            async with asyncio.timeout(PATIENCE_S):
                assert await call.read() is grpc.aio.EOF
        finally:
            await channel.close()
            await server.stop()


async def test_a_sidecar_keeps_its_token_when_its_app_is_registered_again(tmp_path: Path) -> None:
    """The sidecar inherits the app's tags, but the app's token may not write the sidecar's service."""
    web = {"Name": "web", "Port": 80}
    proxy = {"DestinationServiceName": "web", "DestinationServiceID": "web"}
    sidecar = {"Name": "web-sidecar-proxy", "Kind": "connect-proxy", "Port": 20000, "Proxy": proxy}
    async with guarded(tmp_path) as node:
        app_token = await token_with(node.backend, 'service "web" { policy = "write" }')
        assert (await ask(node, "PUT", "/v1/agent/service/register", app_token, json=web))[0] == 200
        with using_token(ROOT):
            async with node.agent.streams.open(
                loads(json.dumps(sidecar).encode(), ServiceDefinition), ENVOY, authorizer=without_acls
            ):
                pass
        tagged = web | {"Tags": ["v2"]}
        assert (await ask(node, "PUT", "/v1/agent/service/register", app_token, json=tagged))[0] == 200
        registered = node.agent.local.services["web-sidecar-proxy"]
        assert (registered.row.tags, registered.token) == (("v2",), ROOT)


async def test_an_envoy_that_connects_as_a_gateway_is_told_what_to_run(tmp_path: Path) -> None:
    from node.api.envoy import messages
    from node.api.envoy.server import XdsServer

    async with guarded(tmp_path) as node:
        gateway = {"Name": "edge", "Kind": "ingress-gateway", "Port": 8443}
        assert (await ask(node, "PUT", "/v1/agent/service/register", ROOT, json=gateway))[0] == 200
        server = XdsServer(node.agent, AccessControl(TokenResolver(node.backend), AgentTokens()))
        channel = grpc.aio.insecure_channel(f"127.0.0.1:{await server.start('127.0.0.1', 0)}")
        try:
            call = delta_of(channel)(metadata=[("x-consul-token", ROOT)])
            first = messages.DeltaRequest(type_url=CLUSTERS)
            first.node.id = "edge"
            await call.write(first)
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await asyncio.wait_for(call.read(), PATIENCE_S)
            assert caught.value.code() == grpc.StatusCode.INVALID_ARGUMENT
            assert "lictor connect envoy -proxy-id edge" in caught.value.details()
        finally:
            await channel.close()
            await server.stop()


async def test_the_port_behind_the_listener_does_not_bypass_client_certificates(tmp_path: Path) -> None:
    from node.api.envoy import messages
    from node.api.envoy.server import XdsServer

    async with guarded(tmp_path) as node:

        async def create_server() -> XdsServer:
            return XdsServer(node.agent, is_relayed=listener.is_relayed)

        async def code_at(port: int) -> Any:
            async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                first = messages.DeltaRequest(type_url=CLUSTERS)
                first.node.id = "unknown"
                return await asyncio.wait_for(delta_of(channel)(iter([first])).code(), PATIENCE_S)

        listener = LazyXdsListener(create_server)
        try:
            assert await code_at(await listener.start("127.0.0.1", 0)) == grpc.StatusCode.NOT_FOUND
            assert await code_at(listener._server_port) == grpc.StatusCode.UNAUTHENTICATED
        finally:
            await listener.stop()
