"""No spelling of a denied path reaches an app: real servers read the paths that both proxies forward."""

import os
import random
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.envoy.sidecars import need_envoy
from tests.support.http.real_servers import paths_at, real_servers
from tests.support.promises import wait_until
from tests.support.proxy_comparison.mesh import PAIRINGS, PairedMesh, paired_mesh
from tests.support.proxy_comparison.scenario import INSTANCES, resolver
from tests.support.proxy_comparison.wire import Request

pytestmark = [pytest.mark.slow, pytest.mark.external]

TARGETS = int(os.environ.get("SEEDS", "400"))
BUILTIN, ENVOY = PAIRINGS[:2]
ALLOW_REST = ("allow", {"PathPrefix": "/"})
RULES = {
    "deny": [("deny", {"PathPrefix": "/admin"}), ("deny", {"PathExact": "/files/key"}), ALLOW_REST],
    "deny by regex": [("deny", {"PathRegex": "/admin(/.*)?"}), ("deny", {"PathPrefix": "/café"}), ALLOW_REST],
    "allow": [("allow", {"PathPrefix": "/files/"}), ("allow", {"PathExact": "/x/key"})],
}
NAMES = [
    "admin",
    "admin",
    "files",
    "files",
    "key",
    "x",
    "%61dmin",
    "%66iles",
    "caf%E9",
    "caf%c3%a9",
    "ad%FFmin",
    "a%0A",
]
DOTS = [
    ".",
    "..",
    "..",
    "%2e",
    "%2E%2e",
    ".%2e",
    "%252e%252e",
    "..;a",
    "%c0%ae%c0%ae",
    ".%E9.",
    "..%00",
    "%u002e.",
    "",
]
SLASHES = [*["/"] * 14, "//", "//", "//", "///", "%2F", "%2f", "%252F", "%5C", "\\", "/;a/", ";a/", "%c0%af"]


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PairedMesh]:
    need_envoy()
    with paired_mesh(tmp_path_factory.mktemp("mesh")) as running:
        yield running


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, int]]:
    with real_servers(tmp_path_factory.mktemp("servers")) as ports:
        yield ports


def forwarded(mesh: PairedMesh, pairing: Any, target: str) -> str | int:
    """Return the target that the app gets, or else the status."""
    outcome = mesh.call(pairing, Request("web", "api", "GET", target, (("host", "api"),)))
    return outcome.request_line.removeprefix("GET ") or outcome.status


def configure(mesh: PairedMesh, rules: list[Any], **normalization: Any) -> None:
    permissions = [{"Action": action, "HTTP": match} for action, match in rules]
    mesh.api.config.put({"Kind": "mesh", "HTTP": {"Incoming": {"RequestNormalization": normalization}}})
    entries = [
        {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
        resolver("api"),
        {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Permissions": permissions}]},
    ]
    mesh.configure(entries, dict.fromkeys(INSTANCES, "passing"), "http")
    wait_until(lambda: [forwarded(mesh, pairing, "/admin") for pairing in (BUILTIN, ENVOY)], equals=[403, 403])


def is_allowed(rules: list[Any], path: str) -> bool:
    for action, match in rules:
        ((kind, text),) = match.items()
        regex = {"PathPrefix": re.escape(text) + ".*", "PathExact": re.escape(text), "PathRegex": text}[kind]
        if re.fullmatch(regex, path, re.DOTALL):
            return bool(action == "allow")
    return False


def denied_readings(servers: dict[str, int], rules: list[Any], target: str) -> dict[str, str]:
    """Return the denied paths that servers make of a target."""
    readings = ((name, path) for name, port in servers.items() for path in paths_at(port, target))
    return {name: path for name, path in readings if not is_allowed(rules, path)}


def targets() -> Iterator[str]:
    yield from ("/files/../key", "/files/x/%2e%2e/../key", "/files//x/key", "/files/..%2Fkey")
    chance = random.Random(0)
    for _ in range(TARGETS):
        segments = (chance.choice(chance.choice([NAMES, NAMES, DOTS])) for _ in range(chance.randint(1, 4)))
        start = chance.choice(["/", "/", "//", "/files/", "/files/", "/files/x//", "/x/"])
        yield start + "".join(segment + chance.choice(SLASHES) for segment in segments) + chance.choice(NAMES)


@pytest.mark.parametrize("action", ["IMPLEMENTATION_SPECIFIC_DEFAULT", "KEEP_UNCHANGED"])
@pytest.mark.parametrize("name", RULES)
def test_no_server_reads_a_forwarded_path_as_a_denied_one(mesh: PairedMesh, servers, name: str, action: str) -> None:
    rules = RULES[name]
    configure(mesh, rules, PathWithEscapedSlashesAction=action)
    counts = Counter[object]()
    for target in targets():
        results = {pairing: forwarded(mesh, pairing, target) for pairing in (BUILTIN, ENVOY)}
        for result in set(results.values()):
            if isinstance(result, str):
                assert denied_readings(servers, rules, result) == {}, (target, results)
        counts.update(pairing for pairing, result in results.items() if result == target and "//" in target)
        if counts["harmful"] < 10 and target not in results.values():
            counts["harmful"] += bool(denied_readings(servers, rules, target))
    assert counts["harmful"] == 10, "the servers can be misled by a path that is forwarded as it is"
    assert min(counts[BUILTIN], counts[ENVOY]) > 0, "both forward some unusual paths"


@pytest.mark.parametrize("pairing", [BUILTIN, ENVOY], ids=["builtin", "envoy"])
def test_a_rule_about_one_path_leaves_the_others_alone(mesh: PairedMesh, pairing: Any) -> None:
    unusual = ["/resize/https://images.example/cat.png", "/bucket/logs//01.gz", "/home/%7eme"]
    ambiguous = ["/job/release%2F1.2", "/job/release%252F1.2/5/", "/docs/caf%E9.pdf", "/search/two%0Alines"]

    def results() -> list[str | int]:
        return [forwarded(mesh, pairing, target) for target in (*unusual, *ambiguous)]

    configure(mesh, RULES["deny by regex"])
    wait_until(results, equals=[*unusual, *[400] * 4])
    configure(mesh, RULES["deny"], PathWithEscapedSlashesAction="KEEP_UNCHANGED")
    wait_until(results, equals=[*unusual, *ambiguous])
    configure(mesh, RULES["deny"], MergeSlashes=True)
    wait_until(lambda: forwarded(mesh, pairing, unusual[1]), equals="/bucket/logs/01.gz")
    configure(mesh, RULES["allow"])
    wait_until(lambda: forwarded(mesh, pairing, "//x//key"), equals="/x/key")
