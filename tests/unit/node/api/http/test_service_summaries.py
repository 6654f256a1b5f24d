"""Service summaries for the web UI report health as callers see it."""

from pathlib import Path

from tests.support.api.http_api import serving


async def test_an_instance_whose_sidecar_is_down_is_unreachable(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        proxy = {"DestinationServiceName": "db", "DestinationServiceID": "db-1"}
        sidecar = {"ID": "db-1-p", "Service": "db-proxy", "Kind": "connect-proxy", "Port": 20000, "Proxy": proxy}
        rows = [({"ID": "db-1", "Service": "db", "Port": 5432}, "passing"), (sidecar, "critical")]
        for service, status in rows:
            check = {"CheckID": f"of-{service['ID']}", "Name": "c", "Status": status, "ServiceID": service["ID"]}
            row = {"Node": "far", "Address": "10.0.0.7", "Service": service, "Check": check}
            await node.put("/v1/catalog/register", row)
        found = {row["Name"]: row for row in await node.get("/v1/internal/ui/services")}
        assert (found["db"]["ChecksPassing"], found["db"]["Unreachable"]) == (1, 1)
