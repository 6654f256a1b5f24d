"""Intentions whose source is in a peer, through the HTTP API and ``apply``."""

from pathlib import Path

from node.api.desired_state.rows import batch_operation, intention_from_api, parse_rows
from tests.support.api.http_api import serving

EXACT = "/v1/connect/intentions/exact?destination=api&source="
ENTRY = {
    "Kind": "service-intentions",
    "Name": "api",
    "Sources": [{"Name": "web", "Action": "deny"}, {"Name": "web", "Peer": "eu", "Action": "allow"}],
}


async def test_a_peers_source_is_distinct_from_the_local_service(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/config", ENTRY)
        sources = (await node.get("/v1/config/service-intentions/api"))["Sources"]
        assert [(row.get("Peer"), row["Action"]) for row in sources] == [(None, "deny"), ("eu", "allow")]
        assert (await node.get(EXACT + "web"))["Action"] == "deny"
        row = await node.get(EXACT + "peer:eu/web")
        assert (row["SourcePeer"], row["SourceName"]) == ("eu", "web")
        assert len((await node.get("/v1/connect/intentions/match?by=destination&name=api"))["api"]) == 2
        assert len((await node.get("/v1/connect/intentions/match?by=source&name=web"))["web"]) == 1
        check = await node.get("/v1/connect/intentions/check?destination=api&source=peer:eu/web")
        assert not check["Allowed"]
        assert "not exported" in check["Reason"]

        # A client that does not know the field updates the intention.
        await node.put(f"/v1/connect/intentions/{row['ID']}", {"SourceName": "web", "Action": "deny"})
        assert (await node.get(EXACT + "peer:eu/web"))["Action"] == "deny"

        exported = intention_from_api(row)
        assert exported.name == parse_rows(ENTRY, "file").rows[1].name == "peer:eu/web => api"
        await node.put("/v1/batch", [batch_operation(exported)])
        assert (await node.get(EXACT + "peer:eu/web"))["Action"] == "allow"
        assert len(await node.get("/v1/connect/intentions")) == 2
