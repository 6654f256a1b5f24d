"""``lictor status`` reports what a disaster leaves behind."""

from __future__ import annotations

from pathlib import Path

import pytest

from node.api.client.client import ApiClient
from tests.support.nodes.dev_agent import LICTOR
from tests.support.nodes.released import V0_9, command, released
from tests.support.nodes.set_up_hosts import set_up_hosts
from tests.support.outages.site import AGENT, Site, agent_restart, restore
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


def findings(api: ApiClient) -> list[tuple[str, str]]:
    return [(row["Code"], row.get("Node", "")) for row in api.get("/v1/mesh/status").json()["Troubles"]]


def test_an_older_agent_that_waits_for_a_lost_index_is_reported_until_it_restarts(tmp_path: Path) -> None:
    with Site(tmp_path / "site", LICTOR, servers=1) as site:
        site.up(command(released(V0_9), "-m", "cli"))
        restore(site)
        wait_until(lambda: ("agent-stuck", AGENT) in findings(site.server))
        agent_restart(site)
        wait_until(lambda: ("agent-stuck", AGENT) not in findings(site.server))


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
