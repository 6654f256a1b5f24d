"""A route matches the same requests in Envoy as in a Lictor sidecar."""

import http.client
import json
import socket
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest

from cli.commands.connect.envoy import find_binary
from node.api.envoy import route_view
from node.api.envoy.plan import http_match
from node.api.envoy.types import address, typed
from proxy.matching.conditions import Conditions, DecodedRequest
from proxy.message.head import RequestView
from proxy.message.headers import headers_of
from raftstate.model.proxy.plan import Match, QueryCondition
from raftstate.model.rows.intention import HeaderMatch
from tests.support.envoy.sidecars import need_envoy
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

KINDS = (
    {"exact": "user"},
    {"prefix": "us"},
    {"suffix": "er"},
    {"contains": "se"},
    {"regex": "us.*"},
    {"regex": ".*"},
)
MATCHES = [
    *(Match(header=(HeaderMatch("x-role", invert=invert, **kind),)) for kind in KINDS for invert in (False, True)),
    *(Match(header=(HeaderMatch("X-Role", present=True, invert=invert),)) for invert in (False, True)),
    Match(header=(HeaderMatch("x-role", exact="USER", ignore_case=True),)),
    Match(methods=("get", "POST")),
    Match(path_exact="/v1"),
    Match(path_prefix="/V1", case_insensitive=True),
    Match(path_regex="/v[0-9]+"),
    Match(query_param=(QueryCondition("a", exact="1"),)),
    Match(query_param=(QueryCondition("a", present=True),)),
]


@dataclass
class Asked:
    target: bytes = b"/"
    method: bytes = b"GET"
    roles: tuple[bytes, ...] = ()
    fields: list[tuple[bytes, bytes]] = field(init=False)

    def __post_init__(self) -> None:
        self.fields = [(b"x-role", value) for value in self.roles]


REQUESTS = [
    *(Asked(roles=roles) for roles in ((), (b"user",), (b"admin",), (b"USER",), (b"",), (b"user,admin",))),
    *(Asked(roles=roles) for roles in ((b"user", b"admin"), (b"admin", b"user"), (b"user", b"user"), (b"", b"no"))),
    *(Asked(target) for target in (b"/v1", b"/V1/x", b"/v1?a=1", b"/v12", b"/?a=1&a=2", b"/?a=2&a=1", b"/?a")),
    *(Asked(method=method) for method in (b"POST", b"DELETE")),
]  # fmt: skip


@pytest.fixture(scope="module")
def envoy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """The port of an Envoy that answers 200 to what the match of the request's host takes, else 404."""
    need_envoy()
    (port,) = free_ports(1)
    hosts = [
        {
            "name": str(number),
            "domains": [str(number)],
            "routes": [
                {"match": http_match(match), "direct_response": {"status": 200}},
                {"match": {"prefix": "/"}, "direct_response": {"status": 404}},
            ],
        }
        for number, match in enumerate(MATCHES)
    ]
    router = typed("envoy.extensions.filters.http.router.v3.Router")
    manager = typed(
        "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="routes",
        route_config={
            "name": "routes",
            "virtual_hosts": hosts,
            **route_view.code_for([{"match": http_match(match)} for match in MATCHES]),
        },
        http_filters=[route_view.FILTER, {"name": "router", "typed_config": router}],
    )
    chain = {"filters": [{"name": "http", "typed_config": manager}]}
    listener = {"name": "routes", "address": address("127.0.0.1", port), "filter_chains": [chain]}
    config = tmp_path_factory.mktemp("envoy") / "envoy.json"
    config.write_text(json.dumps({"static_resources": {"listeners": [listener]}}))
    command = [find_binary(""), "-c", str(config), "--use-dynamic-base-id", "--concurrency", "1", "-l", "error"]
    with subprocess.Popen(command) as process:
        try:
            wait_until(lambda: _is_up(port))
            yield port
        finally:
            process.terminate()


def _is_up(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), PATIENCE_S).close()
    except ConnectionError:
        return False
    return True


def takes(connection: http.client.HTTPConnection, match: int, asked: Asked) -> bool:
    connection.putrequest(asked.method.decode(), asked.target.decode(), skip_host=True)
    for name, value in [(b"host", str(match).encode()), *asked.fields]:
        connection.putheader(name.decode(), value)
    connection.endheaders()
    answer = connection.getresponse()
    answer.read()
    return answer.status == 200


def test_a_route_matches_the_same_requests_in_both_proxies(envoy: int) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", envoy, timeout=PATIENCE_S)
    wrong = [
        (match, asked)
        for number, match in enumerate(MATCHES)
        for asked in REQUESTS
        if takes(connection, number, asked)
        is not Conditions(match).matches(
            DecodedRequest(RequestView(asked.method, asked.target, headers_of(asked.fields)))
        )
    ]
    connection.close()
    assert not wrong
