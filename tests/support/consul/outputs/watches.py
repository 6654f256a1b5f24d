"""What an agent's watches on a state pass to a script and to an HTTP handler, and when.

Consul offers ``connect_roots`` and ``connect_leaf`` only in its Go library, so they are not compared.
"""

import base64
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from aiohttp.http import SERVER_SOFTWARE

from tests.support.consul.outputs.agent import Agent, agent
from tests.support.consul.outputs.comparison import Deliberate, Recording, Subject
from tests.support.consul.outputs.handlers import Handler, http_handlers
from tests.support.nodes.dev_agent import LICTOR
from tests.support.promises import wait_until

_WATCHES: dict[str, tuple[dict[str, Any], str, str | None]] = {
    "key": ({"type": "key", "key": "app/a"}, "", "app/a"),
    "keyprefix": ({"type": "keyprefix", "prefix": "app/"}, "", "app/a"),
    "services": ({"type": "services"}, '"db" "consul"', "v2"),
    "nodes": ({"type": "nodes"}, '"lan"', "external"),
    "service": ({"type": "service", "service": "web", "tag": "v2"}, "", "web-alive"),
    "service-passing": ({"type": "service", "service": "web", "passingonly": True}, "", None),
    "checks": ({"type": "checks", "service": "web"}, "", "web-alive"),
    "checks-by-state": ({"type": "checks", "state": "warning"}, "", "disk"),
    "agent_service": ({"type": "agent_service", "service_id": "db"}, "", "primary"),
}
"""By name: the watch, words in its first complete state, and those in its state after `_change`, if any."""
_VARYING = ("CreateIndex", "ModifyIndex", "ContentHash")
_ID_LENGTH_MIN = 36
_CHANGED_DB = {"name": "db", "port": 5432, "tags": ["primary"]}


def record(program: Sequence[str], directory: Path) -> Recording:
    recording: Recording = {}
    requests: dict[str, Any] = {}
    handlers = {
        (name, kind): Handler(directory / f"{name}.{kind}") for name in _WATCHES for kind in ("script", "http")
    }

    def take(moment: str, *, has_changed: bool) -> None:
        for (name, kind), handler in handlers.items():
            _, first, changed = _WATCHES[name]
            if moment != "change" or changed:
                words = changed if has_changed and changed else first
                text = handler.take(*words.split())[-1]
                recording[f"{name}: {kind}: {moment}"] = _normal_input(text)

    def skip() -> None:
        for handler in handlers.values():
            handler.skip()

    with http_handlers(directory, requests) as url:
        watches = [_WATCHES[name][0] | _handler_fields(kind, item, url) for (name, kind), item in handlers.items()]
        config = {"watches": watches, "services": [{"name": "db", "port": 5432}]}
        with agent(program, directory, config) as server:
            take("start", has_changed=False)
            _change(server)
            take("change", has_changed=True)
            skip()
            added = {"type": "key", "key": "other", "args": ["true"]}
            config = {"watches": [*watches, added], "services": [_CHANGED_DB]}
            server.reload(config)
            take("reload", has_changed=True)
            recording["reload of the same watches"] = _values_after_reload(server, config, handlers["key", "http"])
            server.stop()
            skip()
            server.start()
            take("restart", has_changed=True)
    return recording | {f"request: {name}": _normal_request(requests[f"/{name}.http"]) for name in ("key", "nodes")}


def _change(server: Agent) -> None:
    server.call("PUT", "kv/app/a?flags=7", b"one")
    server.call("PUT", "agent/service/register", _CHANGED_DB)
    wait_until(lambda: server.call("GET", "catalog/services")["db"], what="the change of db in the catalog")
    service = {"Service": "web", "Port": 80, "Tags": ["v2"], "Meta": {"city": "Zürich"}}
    checks = [
        {"CheckID": "web-alive", "Name": "alive", "ServiceID": "web", "Status": "passing"},
        {"CheckID": "disk", "Name": "disk", "Status": "warning"},
    ]
    node = {"Node": "external", "Address": "192.0.2.1"}
    server.call("PUT", "catalog/register", node | {"Service": service, "Checks": checks})


def _values_after_reload(server: Agent, config: dict[str, Any], handler: Handler) -> list[str]:
    """Reload, change the key, and return the values that its handler gets."""
    server.reload(config)
    runs = [] if server.program == LICTOR else handler.take()  # otherwise Consul's run could see the next value
    server.call("PUT", "kv/app/a?flags=7", b"two")
    runs += handler.take(base64.b64encode(b"two").decode())
    return [base64.b64decode(json.loads(run)["Value"]).decode() for run in runs]


def _handler_fields(kind: str, handler: Handler, url: str) -> dict[str, Any]:
    if kind == "script":
        return {"args": handler.command}
    config: dict[str, Any] = {"path": f"{url}/{handler.file.name}"}
    if handler.file.stem == "nodes":
        config |= {"method": "PUT", "header": {"X-Team": ["a", "b"]}}
    return {"handler_type": "http", "http_handler_config": config}


def _normal_input(text: str) -> dict[str, Any]:
    """Scripts also read their input with grep, so its spacing matters."""
    state = json.loads(text)
    spellings = {json.dumps(state, separators=(",", ":"), ensure_ascii=False): "compact", json.dumps(state): "spaced"}
    return {"state": _normal(state), "spelling": spellings.get(text, text)}


def _normal(value: Any, name: str = "") -> Any:
    if isinstance(value, dict):
        return {key: _normal(item, key) for key, item in value.items()}
    if isinstance(value, list):
        return [_normal(item) for item in value]
    if name in _VARYING or (name == "ID" and len(value) >= _ID_LENGTH_MIN):
        return f"({type(value).__name__})"
    return value


def _normal_request(request: dict[str, Any]) -> dict[str, Any]:
    headers = request["headers"]
    numbers = {name: headers[name][0].isdigit() for name in ("content-length", "x-consul-index")}
    return request | {"headers": headers | numbers | {"host": headers["host"][0].partition(":")[0]}}


def _objects(value: Any, key: str) -> Iterator[dict[str, Any]]:
    """Yield the objects within a value that have a key."""
    if isinstance(value, dict) and key in value:
        yield value
    if isinstance(value, dict | list):
        for item in list(value.values() if isinstance(value, dict) else value):
            yield from _objects(item, key)


def _setting(key: str, fields: dict[str, Any]) -> Callable[[Any], Any]:
    """Return the rule that sets fields in each object that has ``key``."""

    def rule(value: Any) -> Any:
        for item in _objects(value, key):
            item |= fields
        return value

    return rule


def _without_empty_sessions(value: Any) -> Any:
    for entry in _objects(value, "Session"):
        if not entry["Session"]:
            del entry["Session"]
    return value


def _own_headers(request: dict[str, Any]) -> dict[str, Any]:
    del request["headers"]["connection"]
    request["headers"] |= {"user-agent": [SERVER_SOFTWARE], "accept": ["*/*"], "accept-encoding": ["identity"]}
    return request


SUBJECT = Subject(
    "watches",
    record,
    deliberate=(
        Deliberate(
            "A handler's JSON has a space after `:` and `,`, and escapes characters that are not ASCII. Parse it, or "
            "pipe it through `jq -c` to get Consul's spelling.",
            "Handlers that were written for Lictor may search their input as text.",
            ".*: (script|http): .*",
            lambda value: value | {"spelling": "spaced"},
        ),
        Deliberate(
            "A watch passes keys as the HTTP API returns them: a key without a lock has no `Session`. Consul passes "
            "an empty one.",
            "Handlers that were written for Lictor may take the field's presence for a lock.",
            "(key|keyprefix): .*",
            _without_empty_sessions,
        ),
        Deliberate(
            "A reload that changes no watch runs no handler. Consul runs each one again with the current state.",
            "A handler may deploy or restart a service, or reload the agent itself.",
            "reload of the same watches",
            lambda values: [value for value in values if value != "one"],
        ),
        Deliberate(
            "A watch passes checks as the HTTP API returns them: `Definition` omits empty fields, and `Interval` and "
            "`Timeout` are present.",
            "Consul's Go client converts the response, which changes only fields without a value.",
            "(service|checks|checks-by-state): .*",
            _setting("CheckID", {"Definition": {}, "Interval": "", "Timeout": ""}),
        ),
        Deliberate(
            "A watch passes services as the HTTP API returns them, with an empty `PeerName` and `Proxy.Mode`.",
            "Consul's Go client omits these fields if they are empty.",
            "service: .*",
            _setting("Weights", {"PeerName": "", "Proxy": {"Mode": "", "MeshGateway": {}, "Expose": {}}}),
        ),
        Deliberate(
            "A watch's HTTP request has another `User-Agent`, `Accept` and `Accept-Encoding`, and no `Connection`.",
            "These headers describe the HTTP library.",
            "request: .*",
            _own_headers,
        ),
    ),
    only_in_old_consul=(
        Deliberate(
            "A check has an `ExposedPort`.",
            "`api.HealthCheck` has gained that field.",
            "(service|checks|checks-by-state): .*",
            _setting("CheckID", {"ExposedPort": 0}),
        ),
        Deliberate(
            "An agent's service has a `Datacenter`.",
            "`api.AgentService` has gained that field.",
            "agent_service: .*",
            _setting("Weights", {"Datacenter": "dc1"}),
        ),
        Deliberate(
            "An agent's node has its version in its metadata.",
            "`Agent.loadMetadata` adds it.",
            "nodes: .*",
            _setting("consul-network-segment", {"consul-version": "1.20.0"}),
        ),
    ),
)
