"""A changed default applies to a new cluster. An upgraded one keeps the former behavior, and is told so."""

from __future__ import annotations

from pathlib import Path

import pytest

from cli.api.client import Api
from cli.errors import Rejected
from cli.main import main
from tests.support.nodes.cluster import make_config
from tests.support.nodes.released import ROOT, V0_5, V0_7, Agent, agents, released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow
NAME = "remote-caller-address"


@pytest.mark.parametrize("is_new", [True, False], ids=["new", "upgraded"])
def test_only_a_new_cluster_starts_with_them(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], is_new: bool
) -> None:
    config = make_config(tmp_path, 1, 0)
    (port,) = free_ports(1)
    config.path.write_text(config.path.read_text().replace("http_port = 0", f"http_port = {port}"))
    api = Api(f"127.0.0.1:{port}", wait_s=PATIENCE_S)

    def mentions(*command: str) -> bool:
        main([*command, "-http-addr", api.address])
        return NAME in capsys.readouterr().out

    with agents() as running:
        running["server-1"] = Agent(ROOT if is_new else released(V0_5), config.path, "server-1")
        wait_until(lambda: api.is_reachable() and api.get("/v1/connect/ca/roots").json()["Roots"])
        assert mentions("upgrade", "-dry-run") != is_new
    with agents() as running:
        running["server-1"] = Agent(ROOT, config.path, "server-1")
        wait_until(api.is_reachable)
        api.put("/v1/config", {"Kind": "mesh", "NewDefaults": {}})
        assert (NAME in api.get("/v1/operator/new-defaults").json()) == is_new
        assert mentions("check") != is_new
        for choice in (True, False):
            api.put("/v1/config", {"Kind": "mesh", "NewDefaults": {NAME: choice}})
            assert (NAME in api.get("/v1/operator/new-defaults").json()) == choice
            assert not mentions("check")
            api.put("/v1/config", {"Kind": "mesh"})
            assert (NAME in api.get("/v1/operator/new-defaults").json()) == choice, "a choice outlasts the entry"
        with pytest.raises(Rejected, match=f"is not one of {NAME}"):
            api.put("/v1/config", {"Kind": "mesh", "NewDefaults": {"caller": True}})
        with pytest.raises(Rejected, match="is not one of loopback, remote"):
            api.put("/v1/config", {"Kind": "service-defaults", "Name": "db", "CallerAddress": "far"})


def test_a_cluster_created_by_0_7_keeps_deleting_service_tokens(tmp_path: Path) -> None:
    config = make_config(tmp_path, 1, 0)
    (port,) = free_ports(1)
    config.path.write_text(config.path.read_text().replace("http_port = 0", f"http_port = {port}"))
    api = Api(f"127.0.0.1:{port}", wait_s=PATIENCE_S)
    with agents() as running:
        running["server-1"] = Agent(released(V0_7), config.path, "server-1")
        wait_until(lambda: api.is_reachable() and api.get("/v1/connect/ca/roots").json()["Roots"])
    with agents() as running:
        running["server-1"] = Agent(ROOT, config.path, "server-1")
        wait_until(api.is_reachable)
        wait_until(lambda: "delete-service-tokens" in api.operator.new_defaults().fetch())
