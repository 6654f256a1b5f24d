"""Proxies of the previous release keep serving while their agent is upgraded, and rolled back."""

import http.client
import socket
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.cluster import make_config
from tests.support.nodes.dev_agent import is_ready
from tests.support.nodes.released import ROOT, Agent, agents, command, released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.proxy_comparison.mesh import ENVOY, PAIRINGS, PairedMesh, Pairing, apps_and_proxies
from tests.support.proxy_comparison.scenario import INSTANCES, Entry, resolver
from tests.support.proxy_comparison.wire import FRAME, Request

pytestmark = pytest.mark.slow

PERMISSIONS = [
    {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
    {"Action": "deny", "HTTP": {"Header": [{"Name": ":method", "Exact": "DELETE"}]}},
    {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
]
TO_ALT = {"Match": {"HTTP": {"QueryParam": [{"Name": "to", "Exact": "alt"}]}}, "Destination": {"Service": "alt"}}
ENTRIES: list[Entry] = [
    {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
    resolver("api"),
    {"Kind": "service-router", "Name": "api", "Routes": [TO_ALT]},
    {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Action": "allow"}]},
    {"Kind": "service-intentions", "Name": "alt", "Sources": [{"Name": "web", "Permissions": PERMISSIONS}]},
]
STATUSES = {"/admin": 200, "/?to=alt": 200, "//admin?to=alt": 403}


def keep_calling(port: int, stop: threading.Event) -> Counter[tuple[str, int]]:
    seen = Counter[tuple[str, int]]()
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as connection:
        while not stop.wait(0.05):
            for target in STATUSES:
                connection.request("POST", target)
                with connection.getresponse() as response:
                    response.read()
                    seen[target, response.status] += 1
    return seen


def open_websocket(port: int) -> socket.socket:
    sock = socket.create_connection(("127.0.0.1", port), PATIENCE_S)
    sock.sendall(b"GET / HTTP/1.1\r\nhost: api\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
    assert sock.recv(4096).startswith(b"HTTP/1.1 101")
    return sock


def test_calls_continue_and_denials_hold(tmp_path: Path) -> None:
    need_envoy()
    config = make_config(tmp_path, 1, 0)
    http_port, grpc_port = free_ports(2)
    listeners = f"http_port = {http_port}\ngrpc_port = {grpc_port}"
    config.path.write_text(config.path.read_text().replace("http_port = 0", listeners, 1))
    mesh = PairedMesh(f"127.0.0.1:{http_port}", tmp_path, default_allow=False)
    ports = [mesh.ports["web", "api", pairing] for pairing in PAIRINGS]
    denied = Request("web", "api", "DELETE", "/?to=alt")
    stop = threading.Event()

    def start(tree: Path) -> None:
        running["server"] = Agent(tree, config.path, "server-1")
        wait_until(lambda: is_ready(f"127.0.0.1:{http_port}"))

    with agents() as running, ExitStack() as stack:
        start(released())
        stack.enter_context(apps_and_proxies(mesh, tmp_path, command(released(), "-m", "cli"), drain_s=1))
        mesh.configure(ENTRIES, dict.fromkeys(INSTANCES, "passing"), "http")
        wait_until(lambda: {mesh.call(pairing, denied).status for pairing in PAIRINGS}, equals={403})
        websockets = [stack.enter_context(open_websocket(port)) for port in ports]
        pool = stack.enter_context(ThreadPoolExecutor(len(ports)))
        stack.callback(stop.set)
        callers = [pool.submit(keep_calling, port, stop) for port in ports]
        for tree in (ROOT, released()):
            running["server"].end()
            start(tree)
            wait_until(lambda: mesh.call(Pairing(ENVOY, ENVOY), denied).status, equals=403)
            mesh.wait_for_agent()
        stop.set()
        for pairing, caller in zip(PAIRINGS, callers, strict=True):
            assert caller.result().keys() == STATUSES.items(), (pairing, caller.result())
        for pairing, sock in zip(PAIRINGS, websockets, strict=True):
            sock.sendall(FRAME)
            assert sock.recv(len(FRAME)) == FRAME, pairing
