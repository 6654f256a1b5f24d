"""Traefik with Lictor's catalog: it finds services, and calls into the mesh with an identity of its own.

Runs where ``TRAEFIK_PROGRAM`` names its program; `.ci/full` installs one where it can.
"""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.nodes.dev_agent import LICTOR, dev_agent, running, typed
from tests.support.ports import free_ports
from tests.support.promises import wait_until

TRAEFIK = os.environ.get("TRAEFIK_PROGRAM", "")
pytestmark = [pytest.mark.external, pytest.mark.skipif(not TRAEFIK, reason="TRAEFIK_PROGRAM names no program")]


def test_traefik_calls_services_of_the_catalog_and_of_the_mesh(tmp_path: Path) -> None:
    entry, app, public = free_ports(3)
    (tmp_path / "index.html").write_text("from the app\n")

    def page(name: str) -> str:
        command = ["curl", "-s", "-m", "5", "-H", f"Host: {name}.example", f"http://127.0.0.1:{entry}/"]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    with contextlib.ExitStack() as programs:
        address = programs.enter_context(dev_agent(tmp_path))
        for name, meshed in (("plain", False), ("meshed", True)):
            tags = [
                "traefik.enable=true",
                f"traefik.http.routers.{name}.rule=Host(`{name}.example`)",
                f"traefik.consulcatalog.connect={str(meshed).lower()}",
            ]
            service = {"name": name, "address": "127.0.0.1", "port": app, "tags": tags}
            service |= {"connect": {"sidecar_service": {"port": public}}} if meshed else {}
            (tmp_path / f"{name}.json").write_text(json.dumps({"service": service}))
            typed(address, LICTOR, "services", "register", str(tmp_path / f"{name}.json"))
        typed(address, LICTOR, "intentions", "create", "-allow", "traefik", "meshed")
        catalog = (f"endpoint.address={address}", "exposedbydefault=false", "connectaware=true", "watch=true")
        for name, command in {
            "app": (sys.executable, "-m", "http.server", str(app), "-b", "127.0.0.1", "-d", str(tmp_path)),
            "sidecar": (*LICTOR, "connect", "-http-addr", address, "-sidecar-for", "meshed"),
            "traefik": (
                TRAEFIK,
                f"--entrypoints.web.address=127.0.0.1:{entry}",
                *(f"--providers.consulcatalog.{one}" for one in catalog),
            ),
        }.items():
            programs.enter_context(running(*command, log=tmp_path / f"{name}.log"))
        for name in ("plain", "meshed"):
            wait_until(lambda name=name: page(name) == "from the app\n", explain=(tmp_path / "traefik.log").read_text)
        typed(address, LICTOR, "intentions", "create", "-deny", "-replace", "traefik", "meshed")
        wait_until(lambda: page("meshed") == "Bad Gateway", explain=lambda: page("meshed"))
        assert page("plain") == "from the app\n"
