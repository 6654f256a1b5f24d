"""A working mesh is broken by random changes: ``lictor status`` names the object, and its advice repairs it."""

from __future__ import annotations

import random
import re
import shlex
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.client import HTTPException
from typing import Any

from cli.cluster.ports import free_ports
from cli.demo.stage import app, wait_until
from tests.e2e.support_e2e import Mesh, running
from tests.e2e.test_gateway import get
from tests.support.promises import PATIENCE_S

SEED = 7
REPORTED_S = 15.0


def misspelt(name: str, rng: random.Random) -> str:
    """Return a name with two neighbouring letters swapped."""
    at = rng.randrange(len(name) - 1)
    return name[:at] + name[at + 1] + name[at] + name[at + 2 :]


@contextmanager
def traffic(url: str) -> Iterator[None]:
    """Send requests, and as many for a path that has no route."""
    done = threading.Event()

    def send() -> None:
        while not done.wait(0.2):
            for path in ("/cart", "/wp-login.php"):
                with suppress(OSError, HTTPException):
                    get(url + path)

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def test_each_breakage_is_named_and_its_repair_restores_health(lictor: Mesh) -> None:
    rng, api = random.Random(SEED), lictor.api()
    port, listener = free_ports(8080, 2)
    url = f"http://127.0.0.1:{listener}"
    gateway = {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": listener}]}

    def route(parent: str = "edge", service: str = "shop", section: str = "web") -> None:
        rule = {"Matches": [{"Path": {"Match": "prefix", "Value": "/cart"}}], "Services": [{"Name": service}]}
        parents = [{"Name": parent, "SectionName": section}]
        api.put("/v1/config", {"Kind": "http-route", "Name": "store", "Parents": parents, "Rules": [rule]})

    def status() -> dict[str, Any]:
        return dict(api.get("/v1/mesh/status", {"fresh": ""}).json())

    def await_health() -> None:
        assert wait_until(lambda: get(f"{url}/cart")[0] == 200, PATIENCE_S)
        assert wait_until(lambda: (now := status())["Healthy"] and not now["Troubles"], PATIENCE_S), status()

    def await_problem(word: str) -> dict[str, Any]:
        found: list[dict[str, Any]] = []

        def is_named() -> bool:
            found[:] = [one for one in status()["Troubles"] if word in one["Text"]]
            return bool(found)

        assert wait_until(is_named, REPORTED_S), (word, status())
        return found[0]

    def advice(problem: dict[str, Any]) -> list[str]:
        return shlex.split(re.findall(r"lictor (.*)$", problem["Remedy"])[0])

    api.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
    api.put("/v1/config", gateway)
    route()
    lictor.lictor("intentions", "create", "edge", "shop")
    with ExitStack() as stack:

        def start(*words: str) -> Any:
            return stack.enter_context(running([sys.executable, "-m", "cli", *words], env=lictor.environment()))

        stack.enter_context(
            running([sys.executable, app("echo_server")], env=lictor.environment({"PORT": str(port)}))
        )
        lictor.stand("shop", "shop-1", port=port)
        edge = [start("gateway", "edge")]
        stack.enter_context(traffic(url))
        await_health()
        assert "All is well." in lictor.lictor("status", "-check").stdout
        explained = lictor.lictor("why", f"{url}/cart").stdout
        assert all(word in explained for word in ("web of the gateway edge", "store", "edge => shop", "shop-1"))

        def misspell(field: str, name: str) -> None:
            route(**{field: (wrong := misspelt(name, rng))})
            await_problem(wrong)
            route()

        def delete(kind: str, name: str, restore: Callable[[], object]) -> None:
            lictor.lictor("config", "delete", "-kind", kind, "-name", name)
            await_problem("edge")
            restore()

        def deny() -> None:
            lictor.lictor("intentions", "delete", "edge", "shop")
            lictor.lictor("intentions", "create", "-deny", "*", "shop")
            entries = api.get("/v1/config/http-route").json()
            lictor.lictor(*advice(await_problem("denied")))
            assert api.get("/v1/config/http-route").json() == entries

        def stop(how: signal.Signals) -> None:
            edge[0].send_signal(how)
            edge[0].wait(PATIENCE_S)
            edge[0] = start(*advice(await_problem("the gateway edge is")))

        def freeze() -> None:
            edge[0].send_signal(signal.SIGSTOP)
            try:
                await_problem("edge")
            finally:
                edge[0].send_signal(signal.SIGCONT)

        def change_listener(word: str, **fields: object) -> None:
            api.put("/v1/config", gateway | {"Listeners": [{"Name": "web", "Port": listener} | fields]})
            await_problem(word)
            api.put("/v1/config", gateway)

        breakages: list[Callable[[], None]] = [
            partial(misspell, "parent", "edge"),
            partial(misspell, "service", "shop"),
            partial(misspell, "section", "web"),
            partial(delete, "http-route", "store", route),
            deny,
            freeze,
            partial(change_listener, "http-route store", Protocol="tcp"),
            partial(change_listener, "is not listening", Port=port),
            partial(stop, signal.SIGTERM),
            partial(stop, signal.SIGKILL),
        ]
        rng.shuffle(breakages)
        for breakage in breakages:
            breakage()
            await_health()
