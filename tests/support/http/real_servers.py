"""Real servers and frameworks that respond with the path which they make of a request."""

import http.client
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path

from tests.support.nodes.dev_agent import running
from tests.support.nodes.processes import need
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

_SOURCES = Path(__file__).resolve().parents[2] / "data" / "path-servers"
_SEPARATOR = "\x01"
"""Between the paths of a server that has several ways to read one."""
_PYTHON = {
    "aiohttp": """
from aiohttp import web
async def respond(request): return web.Response(body=request.path.encode(errors="replace"))
app = web.Application()
app.router.add_get("/{all:(?s:.*)}", respond)
web.run_app(app, host="127.0.0.1", port=port, access_log=None)
""",
    "Werkzeug, as in Flask": """
from werkzeug import Request, Response, run_simple
run_simple("127.0.0.1", port, Request.application(lambda request: Response(request.path)))
""",
    "wsgiref": """
from wsgiref.simple_server import make_server
def app(environ, start): start("200 OK", []); return [environ["PATH_INFO"].encode()]
make_server("127.0.0.1", port, app).serve_forever()
""",
    "http.server": """
from http.server import HTTPServer, SimpleHTTPRequestHandler
class Handler(SimpleHTTPRequestHandler):
    def do_GET(self):
        self.directory = "/"
        self.wfile.write(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + self.translate_path(self.path).encode(errors="replace"))
HTTPServer(("127.0.0.1", port), Handler).serve_forever()
""",
}
_NGINX = """
{user} daemon off; pid {home}/nginx-{port}.pid; error_log /dev/null;
events {{}}
http {{
    access_log off; merge_slashes {merges}; client_body_temp_path {home}/t1; proxy_temp_path {home}/t2;
    fastcgi_temp_path {home}/t3; uwsgi_temp_path {home}/t4; scgi_temp_path {home}/t5;
    server {{ listen 127.0.0.1:{port}; return 200 $uri; }}
}}
"""


def paths_at(port: int, target: str) -> list[str]:
    """Return what a server makes of a request's target; nothing if it rejects that."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as connection:
        with suppress(ConnectionError):
            connection.request("GET", target)
            response = connection.getresponse()
            if response.status == 200:
                return response.read().decode(errors="replace").split(_SEPARATOR)
    return []


@contextmanager
def real_servers(home: Path) -> Iterator[dict[str, int]]:
    """Run the servers, and yield their ports by name."""
    need("go", "nginx", "node")
    subprocess.run(["go", "build", "-o", home / "go-server", _SOURCES / "server.go"], check=True)
    names = [*_PYTHON, "Go", "Node.js", "nginx", "nginx without merge_slashes"]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    commands = {name: [sys.executable, "-c", f"port = {ports[name]}{code}"] for name, code in _PYTHON.items()}
    commands["Go"] = [str(home / "go-server"), str(ports["Go"])]
    commands["Node.js"] = ["node", str(_SOURCES / "server.mjs"), str(ports["Node.js"])]
    for name, merges in ("nginx", "on"), ("nginx without merge_slashes", "off"):
        config = home / f"nginx-{merges}.conf"
        user = "user root;" if os.getuid() == 0 else ""
        config.write_text(_NGINX.format(user=user, home=home, port=ports[name], merges=merges))
        commands[name] = ["nginx", "-c", str(config), "-e", "/dev/null"]
    with ExitStack() as stack:
        for name, command in commands.items():
            stack.enter_context(running(*command, log=home / f"{ports[name]}.log"))
        for port in ports.values():
            wait_until(partial(paths_at, port, "/"), explain=(home / f"{port}.log").read_text)
        yield ports
