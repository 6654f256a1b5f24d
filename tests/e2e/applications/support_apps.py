"""Runs one API in several frameworks. `.ci/full` installs them."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cli.commands.demo.stage import is_listening
from tests.support.nodes.dev_agent import running
from tests.support.nodes.processes import need
from tests.support.promises import wait_until

FRAMEWORKS = Path(os.environ.get("LICTOR_FRAMEWORKS", "/opt/frameworks"))
"""It has ``node_modules`` with Express, and the environment ``python`` with Django REST framework and Flask."""
_SOURCES = Path(__file__).resolve().parents[2] / "data" / "route-apps"
_TOMCAT = Path("/usr/share/tomcat10")


def _installed(path: Path) -> Path:
    if not path.exists():
        pytest.skip(f"needs {path}")
    return path


def _command(name: str, port: int, record: Path) -> list[object]:
    if name == "nginx":
        need("nginx")
        config = record.with_name("nginx.conf")
        text = (_SOURCES / "nginx.conf").read_text().replace("PORT", str(port))
        config.write_text(text.replace("RECORD", str(record)).replace("HOME", str(record.parent)))
        return ["nginx", "-c", config, "-e", "stderr"]
    return [*_interpreter(name), port, record]


def _interpreter(name: str) -> list[object]:
    if name == "express":
        need("node")
        return ["env", f"NODE_PATH={_installed(FRAMEWORKS / 'node_modules')}", "node", _SOURCES / "express.cjs"]
    if name == "rails":
        need("ruby", "puma")
        return ["ruby", _SOURCES / "rails.rb"]
    if name == "tomcat":
        need("javac")
        jars = f"{_installed(_TOMCAT)}/lib/*:{_TOMCAT}/bin/tomcat-juli.jar"
        return ["java", "-XX:TieredStopAtLevel=1", "-cp", jars, _SOURCES / "Servlets.java"]
    return [_installed(FRAMEWORKS / "python/bin/python"), _SOURCES / f"{name}_app.py"]


@contextmanager
def running_app(name: str, port: int, home: Path) -> Iterator[Path]:
    """Yield the app's record. Each line has a handler that has run, and the request's header ``x-call``."""
    record = home / "record"
    record.touch()
    log = home / f"{name}.log"
    with running(*map(str, _command(name, port, record)), log=log):
        wait_until(lambda: is_listening(port), explain=log.read_text)
        yield record
