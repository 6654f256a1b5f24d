"""Which user events a watch passes to its handler, and when."""

import base64
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raftstate.model.values.event_index import index_of_events
from tests.support.consul.outputs.agent import Agent, agent
from tests.support.consul.outputs.comparison import Deliberate, Recording, Subject
from tests.support.consul.outputs.handlers import Handler, http_handlers
from tests.support.nodes.dev_agent import running


def record(program: Sequence[str], directory: Path) -> Recording:
    recording: Recording = {}
    requests: dict[str, Any] = {}
    handlers = {kind: Handler(directory / kind) for kind in ("script", "http")}

    def take(moment: str, until: str = "") -> None:
        for kind, handler in handlers.items():
            recording[f"{kind}: {moment}"] = [_payloads(line) for line in handler.take(_encoded(until))]

    def fire_and_take(moment: str, payload: str) -> None:
        _fire(server, "deploy", payload)
        take(moment, payload)

    with http_handlers(directory, requests) as url:
        watch = {"type": "event", "name": "deploy"}
        watches = [
            watch | {"args": handlers["script"].command},
            watch | {"handler_type": "http", "http_handler_config": {"path": f"{url}/http"}},
        ]
        with agent(program, directory, {"watches": watches}) as server:
            take("start")
            fire_and_take("first event", "v1")
            _fire(server, "reboot", "other name")
            _fire(server, "deploy?node=elsewhere", "other node")
            fire_and_take("second event", "v2")
            recording["input"] = _normal_input(handlers["script"], requests["/http"])

            command = Handler(directory / "command")
            words = ["watch", "-http-addr", server.address, "-type=event", "-name=deploy", "-shell=false"]
            with running(*program, *words, *command.command, log=directory / "watch.log"):
                runs = command.take()
                fire_and_take("third event", "v3")
                recording["command"] = [_payloads(line) for line in runs + command.take()]

            added = Handler(directory / "added")
            server.reload({"watches": [watch | {"args": added.command}, *watches]})
            recording["added by a reload"] = [_payloads(line) for line in added.take()]
            _fire(server, "deploy", "v4")
            for kind, handler in handlers.items():  # the run for the reload may or may not include that event
                runs = handler.take(_encoded("v4"))
                recording[f"{kind}: reload"] = [payload for line in runs for payload in _payloads(line)]

            _fire(server, "deploy?service=web", "for web")
            fire_and_take("event for an absent service", "v5")
            server.call("PUT", "agent/service/register", {"Name": "web"})
            fire_and_take("that service is registered", "v6")

            recording["list"] = {"before a restart": _listed(server)}
            server.stop()
            server.start()
            take("restart")
            recording["list"]["after it"] = _listed(server)
            fire_and_take("event after a restart", "v7")
    return recording


def _fire(server: Agent, target: str, payload: str) -> None:
    server.call("PUT", f"event/fire/{target}", payload.encode())


def _encoded(payload: str) -> str:
    return payload and f'"{base64.b64encode(payload.encode()).decode()}"'


def _payloads(line: str) -> list[str]:
    return [base64.b64decode(event["Payload"]).decode() for event in json.loads(line)]


def _listed(server: Agent) -> list[str]:
    return _payloads(json.dumps(server.call("GET", "event/list?name=deploy")))


def _normal_input(script: Handler, request: dict[str, Any]) -> dict[str, Any]:
    event = json.loads(script.file.read_text().splitlines()[-1])[-1]
    has_its_index = request["headers"]["x-consul-index"] == [str(index_of_events([event["ID"]]))]
    return {"event": event | {"ID": len(event["ID"]), "LTime": event["LTime"] > 0}, "has its index": has_its_index}


def _stored_list(lists: dict[str, list[str]]) -> dict[str, list[str]]:
    return lists | {"after it": lists["before a restart"]}


def _with_event_for_web(lists: dict[str, list[str]]) -> dict[str, list[str]]:
    payloads = lists["before a restart"]
    payloads.insert(payloads.index("v5"), "for web")
    return lists


SUBJECT = Subject(
    "events",
    record,
    deliberate=(
        Deliberate(
            "After a reload, an agent's watch on events gets only the events that it has not had yet. Consul passes "
            "all recent events again.",
            "A handler acts on each event, for example by deploying or rebooting.",
            r"\w+: reload",
            lambda payloads: [payload for payload in payloads if payload not in ("v1", "v2", "v3")],
        ),
        Deliberate(
            "`event/list` applies an event's service filter to the services that the agent has now. Watches apply it "
            "when the event arrives, as in Consul.",
            "Agents keep no list of their own.",
            "list",
            _with_event_for_web,
        ),
        Deliberate(
            "`event/list` and the first input of `lictor watch` include events from before the agent's start. An "
            "agent's own watches never get those.",
            "The servers store the events, so that an agent misses none while it is cut off.",
            "list",
            _stored_list,
        ),
    ),
)
