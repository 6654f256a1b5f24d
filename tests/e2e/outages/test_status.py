"""``lictor status`` reports what a disaster leaves behind."""

from pathlib import Path

import pytest

from node.api.client.client import ApiClient
from tests.support.nodes.set_up_hosts import set_up_hosts
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


def findings(api: ApiClient) -> list[tuple[str, str]]:
    return [(row["Code"], row.get("Node", "")) for row in api.get("/v1/mesh/status").json()["Troubles"]]


def test_missing_backups_are_reported_until_one_is_back(tmp_path: Path) -> None:
    with set_up_hosts(tmp_path, "server") as (host,):
        host.set_up_server()
        api = host.api(host.token("management"))
        wait_until(lambda: "the last backup succeeded" in str(api.get("/v1/mesh/status").json()))
        (backup,) = tmp_path.glob("**/lictor-*.snap")
        moved = backup.rename(tmp_path / "moved")
        wait_until(lambda: "backups-missing" in dict(findings(api)))
        moved.rename(backup)
        wait_until(lambda: "backups-missing" not in dict(findings(api)))
