"""The commands of the page about least privilege print what it shows, and block no call on the way."""

from pathlib import Path

import pytest

from tests.support.manual import DOCS
from tests.support.nodes.processes import need
from tests.support.promises import wait_until
from tests.support.typed_pages import Shell, private_shell, steps

pytestmark = pytest.mark.external

CLUSTER = """
[cluster]
acl_enabled = true
acl_token_file = "management.token"
[nodes]
server-1 = { role = "server", rpc_port = 8300, http_port = 8500, dns_port = 8600 }
[services.api]
command = "python3 api.py"
port = 8080
[services.web]
upstreams = ["api"]
"""
API = """
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(204)
        self.end_headers()
    do_POST = do_GET
http.server.ThreadingHTTPServer(("127.0.0.1", 8080), Handler).serve_forever()
"""
USUAL = ["GET /health", "GET /orders/17", "GET /orders/4711"]
NEW = "POST /orders"


def status(shell: Shell, request: str) -> str:
    method, path = request.split()
    return shell.type(f"curl -s -o /dev/null -w '%{{http_code}}' -X {method} 127.0.0.1:21000{path}")


def await_mode(shell: Shell, mode: str) -> None:
    read = 'curl -s -H "X-Consul-Token: $(cat management.token)" 127.0.0.1:8500/v1/mesh/traffic'
    wait_until(lambda: shell.type(read).count(f'"Intentions":"{mode}"') == 2, explain=lambda: shell.printed)


def test_the_page_works_as_it_is_written(tmp_path: Path) -> None:
    need("curl")
    (tmp_path / "cluster.toml").write_text(CLUSTER)
    (tmp_path / "api.py").write_text(API)
    typed = list(steps(DOCS / "tasks/least-privilege.md"))
    assert len(typed) > 15, "the commands are found"
    with private_shell(tmp_path) as shell:
        shell.follow("lictor cluster up -config cluster.toml", None)
        shell.follow("export LICTOR_HTTP_TOKEN_FILE=management.token; set -o pipefail", None)
        shell.follow("lictor settings set default_intention_policy allow", None)
        requests = list(USUAL)
        for command, shown in typed:
            shell.follow(command, shown)
            if command.startswith("mkdir mesh"):
                await_mode(shell, "record")
            if "settings set" in command:
                await_mode(shell, "audit")
                requests.append(NEW)
            assert [status(shell, request) for request in requests] == ["204"] * len(requests), command
        await_mode(shell, "record")
        assert status(shell, "GET /orders/99999") == "204"
        assert status(shell, "GET /admin") == "403"
        shell.type("lictor intentions create -token-file team-api.token api web")
        assert "Permission denied" in shell.printed
