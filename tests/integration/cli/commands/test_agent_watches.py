"""The watches of an agent's configuration."""

import json
import os
import threading
import uuid
from itertools import cycle
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from cli.commands.agent.watches import Watchers, parse_watches
from cli.errors import AgentDown
from node.config.consul.host import Host
from node.config.consul.merge import merge
from node.config.consul.translate import DEV, translate
from node.errors import ConfigErrors
from tests.support.api.fake_agent import Reply, agent
from tests.support.promises import wait_until

HOST = Host("web-1", {"lo": ["127.0.0.1"]})


def of(*watches: Any) -> Any:
    return translate(merge([DEV, {"watches": list(watches), "acl": {"tokens": {"default": "abc"}}}]), HOST, dev=True)


def test_a_configured_watch_matches_the_watch_command() -> None:
    service, key = parse_watches(of(
        {"type": "service", "service": "web", "tag": "v1", "passingonly": True, "args": ["/bin/update", "-x"]},
        {"Type": "key", "key": "a/b", "handler": "cat >> log", "token": "own"},
    ))  # fmt: skip
    assert service.query == ("/v1/health/service/web", [("tag", "v1"), ("passing", "1")])
    assert (service.command, service.token, service.single) == (("/bin/update", "-x"), "abc", False)
    assert (key.command, key.token, key.single) == (("/bin/sh", "-c", "cat >> log"), "own", True)


def test_every_invalid_watch_is_reported() -> None:
    with pytest.raises(ConfigErrors) as caught:
        parse_watches(of(
            {"type": "key", "args": ["x"]},
            {"type": "connect_leaf", "args": ["x"]},
            {"type": "nodes"},
            {"type": "nodes", "args": ["x"], "handler_type": "http"},
            {"type": "nodes", "args": ["x"], "colour": "red"},
            {"type": "nodes", "handler_type": "http", "http_handler_config": {"path": "127.0.0.1:80"}},
            {"type": "nodes", "handler_type": "http", "http_handler_config": {"path": "http://a", "timeout": "x"}},
            {"type": "nodes", "handler_type": "http", "http_handler_config": {"path": "http://a"}, "args": ["x"]},
        ))  # fmt: skip
    said = caught.value.problems
    assert [text.partition(":")[0] for text in said] == [f"watches[{place}]" for place in range(8)]
    assert "type key needs key" in said[0]
    assert "needs http_handler_config" in said[3]


def test_a_program_gets_the_state_after_each_change(tmp_path: Path) -> None:
    def script(number: int, path: str) -> Reply:
        return 200, json.dumps([{"Node": f"n{min(number, 2)}"}]).encode(), {"X-Consul-Index": str(min(number, 2))}

    log = tmp_path / "log"
    with agent(script) as fake:
        watchers = Watchers(fake.address, 0.0)
        watchers.replace(parse_watches(of({"type": "nodes", "handler": f"cat >> {log}; exit 1"})))
        wait_until(lambda: log.exists() and log.read_text().count("\n") == 2)
        watchers.replace([])
    assert [json.loads(line) for line in log.read_text().splitlines()] == [[{"Node": "n1"}], [{"Node": "n2"}]]


def test_a_url_gets_the_state_after_each_change() -> None:
    def nodes(number: int, path: str) -> Reply:
        return 200, json.dumps([{"Node": f"n{min(number, 2)}"}]).encode(), {"X-Consul-Index": str(min(number, 2))}

    with agent(nodes) as fake, agent(lambda number, path: (500 if number == 1 else 200, b"")) as told:
        config = {"path": f"http://{told.address}/changed?a=b", "method": "PUT", "header": {"X-Two": ["1", "2"]}}
        watchers = Watchers(fake.address, 0.0)
        watchers.replace(parse_watches(of({"type": "nodes", "handler_type": "http", "http_handler_config": config})))
        wait_until(lambda: len(told.bodies) == 2)
        watchers.replace([])
    assert [json.loads(body) for body in told.bodies] == [[{"Node": "n1"}], [{"Node": "n2"}]]
    assert {request[:2] for request in told.requests} == {("PUT", "/changed?a=b")}


def test_a_watch_may_have_a_filter() -> None:
    (watch,) = parse_watches(of({"type": "nodes", "filter": "Meta.rack == a", "args": ["x"]}))
    assert watch.query == ("/v1/catalog/nodes", [("filter", "Meta.rack == a")])


def test_an_edited_watch_continues_after_the_events_that_it_has_handled(tmp_path: Path) -> None:
    ids: list[str] = []

    def events(number: int, path: str) -> Reply:
        return 200, json.dumps([{"ID": id, "AgeSeconds": 0} for id in ids]).encode()

    def handled() -> list[str]:
        return [event["ID"] for line in log.read_text().split("\n")[:-1] for event in json.loads(line)]

    log = tmp_path / "log"
    log.touch()
    watch = {"type": "event", "name": "deploy", "handler": f"cat >> {log}"}
    edits = ({}, {"token": "rotated"}, {"handler": f"cat - >> {log}"}, {"handler": f"cat - >> {log}", "name": ""})
    with agent(events) as fake:
        watchers = Watchers(fake.address, 0.0)
        for edit in edits:
            ids.append(str(uuid.uuid4()))
            watchers.replace(parse_watches(of(watch | edit)))
            wait_until(lambda: ids[-1] in handled())
            watchers.replace([])
    assert handled() == ids


def test_a_reload_restarts_the_watches_only_if_one_has_changed() -> None:
    def threads_of(*watches: Any) -> set[threading.Thread]:
        before = set(threading.enumerate())
        watchers.replace(parse_watches(of(*watches)))
        return {thread for thread in set(threading.enumerate()) - before if thread.name == "watch"}

    watch = {"type": "nodes", "args": ["true"]}
    with agent(lambda number, path: (200, b"[]")) as fake:
        watchers = Watchers(fake.address, 0.0)
        first = threads_of(watch)
        unchanged = threads_of(watch)
        changed = threads_of(watch | {"args": ["true", "again"]})
        watchers.replace([])
    assert (len(first), len(unchanged), len(changed)) == (1, 0, 1)


def test_a_hanging_handler_does_not_block_its_replacement(tmp_path: Path) -> None:
    ids = [str(uuid.uuid4())]
    started, pipe, log = tmp_path / "started", tmp_path / "pipe", tmp_path / "log"
    os.mkfifo(pipe)

    def events(number: int, path: str) -> Reply:
        return 200, json.dumps([{"ID": id, "AgeSeconds": 0} for id in ids]).encode()

    with agent(events) as fake:
        watchers = Watchers(fake.address, 0.0)
        watchers.replace(parse_watches(of({"type": "event", "handler": f"touch {started}; cat {pipe}"})))
        wait_until(started.exists)
        try:
            ids.append(str(uuid.uuid4()))
            watchers.replace(parse_watches(of({"type": "event", "handler": f"cat >> {log}"})))
            wait_until(lambda: log.exists() and log.read_text().endswith("\n"))
        finally:
            watchers.replace([])
            pipe.write_text("")
    assert json.loads(log.read_text()) == [{"ID": ids[1]}]


def test_a_watch_on_events_begins_as_soon_as_the_agent_listens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    changes = Mock(side_effect=cycle([AgentDown("refused"), [(1, [])]]))
    monkeypatch.setattr("cli.commands.agent.watches.watch_changes", changes)
    monkeypatch.setattr("cli.commands.agent.watches.RETRY_S", 3600)
    watchers = Watchers("unused:1", 0.0)
    watchers.replace(parse_watches(of({"type": "event", "args": ["touch", str(tmp_path / "ran")]})))
    wait_until((tmp_path / "ran").exists)
    watchers.replace([])
