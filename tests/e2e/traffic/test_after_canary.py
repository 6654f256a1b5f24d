"""What `status` says of the versions that an ended rollout leaves without calls."""

from pathlib import Path

import pytest

from cli.api.client import Api
from tests.support.nodes.dev_agent import LICTOR, dev_agent, typed

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("ending", ["promote", "abort"])
def test_status_names_a_later_version_that_gets_no_calls(tmp_path: Path, ending: str) -> None:
    with dev_agent(tmp_path) as agent:
        api = Api(agent)

        def deploy(version: str) -> None:
            row = {"Name": "shop", "ID": version, "Port": 1, "Meta": {"version": version}}
            api.put("/v1/agent/service/register", row | {"Connect": {"Native": True}})

        def findings() -> list[str]:
            problems = api.get("/v1/mesh/status").json()["Troubles"]
            return [item["Text"] for item in problems if item["Code"] == "canary-later-version"]

        api.put("/v1/config", {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"})
        deploy("v1")
        deploy("v2")
        typed(agent, LICTOR, "canary", "start", "shop", "-to", "version=v2")
        typed(agent, LICTOR, "canary", ending, "shop")
        assert findings() == []
        deploy("v3")
        (text,) = findings()
        assert "version=v3 of shop gets no calls" in text
        api.put("/v1/agent/service/deregister/" + ("v1" if ending == "promote" else "v2"))
        typed(agent, LICTOR, "canary", "reset", "shop")
        assert findings() == []
