"""The walkthrough's requests, in its order, against one node."""

from pathlib import Path

from tests.support.api.http_api import serving
from tests.support.api.sidecar_stream import CLIENT_SIDECAR, SERVER_SIDECAR, open_stream, register

INTENTION = {
    "SourceName": "echo-client-1",
    "DestinationName": "echo-server-1",
    "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}],
}


async def test_walkthrough_by_requests(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node)
        rows = await node.get("/v1/catalog/service/echo-server")
        assert [(row["ServiceID"], row["ServicePort"]) for row in rows] == [("echo-server-1", 8080)]

        client = await open_stream(node, "echo-client-1-sidecar-proxy", CLIENT_SIDECAR)
        await client.until(lambda known: "Upstreams" in known and "Leaf" in known and "Roots" in known)
        upstream = client.known["Upstreams"][0]
        assert upstream["Service"] == ""
        assert "echo-server" in upstream["Error"]

        async with node.http.post(node.url + "/v1/connect/intentions", json=INTENTION) as answer:
            assert answer.status == 200, await answer.text()
            assert set(await answer.json()) == {"ID"}
        await client.until(lambda known: known["Upstreams"][0]["Service"] == "echo-server")
        assert client.known["Upstreams"][0]["Endpoints"] == []

        server = await open_stream(node, "echo-server-1-sidecar-proxy", SERVER_SIDECAR)
        await server.until(lambda known: known.get("Intentions"))
        rule = server.known["Intentions"][0]
        assert (rule["SourceService"], rule["SourceName"]) == ("echo-client", "echo-client-1")
        assert (rule["DestinationService"], rule["DestinationName"]) == ("echo-server", "echo-server-1")
        assert server.known["Upstreams"][0]["LoopbackPort"] == 8080
        assert server.known["Self"]["ServiceID"] == "echo-server-1"
        assert server.known["DefaultAllow"] is False

        await client.until(lambda known: known["Upstreams"][0]["Endpoints"])
        endpoint = client.known["Upstreams"][0]["Endpoints"][0]
        assert (endpoint["ServiceID"], endpoint["Port"], endpoint["Healthy"]) == ("echo-server-1", 20000, True)

        assert (server.known["Self"]["Protocol"], client.known["Upstreams"][0]["Protocol"]) == ("tcp", "tcp")
        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "echo-server", "Protocol": "http"})
        await server.until(lambda known: known["Self"]["Protocol"] == "http")
        await client.until(lambda known: known["Upstreams"][0]["Protocol"] == "http")

        await node.put("/v1/connect/revocations", {"Kind": "instance", "Value": "echo-client-1"})
        await server.until(lambda known: known["Revocations"])
        assert server.known["Revocations"][0]["Value"] == "echo-client-1"

        server.response.close()
        await client.until(lambda known: not known["Upstreams"][0]["Endpoints"][0]["Healthy"])
        client.response.close()
