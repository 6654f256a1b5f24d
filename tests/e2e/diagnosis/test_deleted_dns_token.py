"""The advice for a deleted DNS token repairs a server that ``lictor setup`` manages."""

from pathlib import Path

import pytest

from tests.support.nodes.set_up_hosts import set_up_hosts
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


def test_repeating_the_setup_replaces_a_deleted_dns_token(tmp_path: Path) -> None:
    with set_up_hosts(tmp_path, "server-1") as (server,):
        server.set_up_server()
        accessor = server.api(server.token("dns")).get("/v1/acl/token/self").json()["AccessorID"]
        server.shell(f"lictor acl token delete -accessor-id {accessor}")
        wait_until(lambda: "dns ACL token" in server.shell("lictor status"))
        output = server.shell("lictor status")
        assert ("lictor setup server" in output, "agent's log" in output) == (True, False), output
        assert "its DNS token is not valid" in server.shell("lictor check || true")

        server.shell("lictor setup server")
        wait_until(lambda: "dns ACL token" not in server.shell("lictor status"))
        assert "resolves the servers" in server.shell("lictor check || true")
