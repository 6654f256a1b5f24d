"""The start of a long or ambiguous path decides only what the whole path decides, and keeps no secret."""

import base64
import random
import re
import string

import pytest

from node.observability.traffic.permission_lists import rule_for
from node.observability.traffic.request_rules import EVERY_REQUEST, may_allow, reduced
from proxy.admission.seen_requests import RequestRecorder, start_of
from proxy.authz import Request, compile_policy
from raftstate.model.proxy.normalization import KEEP_UNCHANGED, RequestNormalization
from raftstate.model.proxy.path_starts import start_of_ambiguous
from raftstate.model.proxy.request_table import PATH_CHARS_MAX, ROWS_MAX, merge_requests, summarize_requests
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from raftstate.model.values.identity import Identity

KEEP = RequestNormalization(escaped_slashes=KEEP_UNCHANGED)
PLAIN = ("files", "files", "public", "private", "Private", "17", "a.json")
ODD = ("", ".", "..", "a%2Fb", "%2F", "..%2F", "%5C..", "%252F", "a;v=1", ";", "%E9", "%0A", "{rest}", "x" * 600)
MATCHES = [
    *(HTTPMatch(path_prefix=path) for path in ("/", "/files/", "/files/private/", "/files/17", "/public/")),
    *(HTTPMatch(path_regex=regex) for regex in ("/files/.+", "/files/[^/]+", "/[^/]+/public/.*", ".*json")),
    HTTPMatch(path_exact="/files/"),
]


def recorded(*paths, normalization=None):
    recorder = RequestRecorder()
    for path in paths:
        request = Request("GET", path)
        request.normalization = normalization
        recorder.record("web", request, 1.0)
    return recorder.requests_from("web")


@pytest.mark.parametrize("normalization", [None, KEEP])
def test_a_start_agrees_with_the_proxy(normalization):
    rng = random.Random(1)
    decided = set()
    for _ in range(3000):
        segments = [
            *rng.choices(PLAIN, k=rng.choice((0, 1, 2, 9))),
            *rng.choices(PLAIN + ODD * 2, k=rng.randint(1, 3)),
        ]
        request = Request("GET", "/" + "/".join(segments))
        request.normalization = normalization
        (row,) = recorded(request.target, normalization=normalization)
        if not row.start:
            continue
        assert (row.path, row.pattern) == ("", ""), "an older release takes the request for unknown"
        permissions = tuple(Permission(rng.choice(("allow", "deny")), match) for match in rng.sample(MATCHES, 3))
        policy = compile_policy([Intention("web", "api", permissions=permissions)], False)
        is_allowed = policy.decide_request(Identity("web"), "api", "", request).allowed
        rest = reduced(rule_for(permissions), "GET", row.start, normalization)
        if not may_allow(rest) or rest[0].http == EVERY_REQUEST:
            assert may_allow(rest) == is_allowed, (request, row.start, permissions)
            decided.add((is_allowed, "{ambiguous}" in row.start))
    assert decided >= {(True, False), (False, False), (False, True), (normalization is not None, True)}


@pytest.mark.parametrize("normalization", [None, KEEP])
@pytest.mark.parametrize("rest", ["a%2Fb", "x" * 600])
def test_a_start_has_no_secret(normalization, rest):
    rng = random.Random(2)
    for _ in range(200):
        secret = "".join(rng.choices(string.ascii_letters + string.digits, k=32)) + "4a7b9"
        segment = rng.choice(("%s", "%s.js", "cart;id=%s", "eyJa.eyJb.%s")) % secret
        (row,) = recorded(f"/files/{segment}/{rest}", normalization=normalization)
        assert row.start.startswith("/files/")
        assert secret[:12] not in row.start


def test_starts_are_folded_like_other_paths_and_stay_within_the_table():
    rng = random.Random(3)
    names = ["".join(rng.choices(string.ascii_lowercase, k=8)) for _ in range(2 * ROWS_MAX)]
    rows = recorded("/health", *(f"/users/{name}/files/a%2Fb" for name in names), "/" + "/".join(["y" * 48] * 12))
    assert len(rows) <= ROWS_MAX
    assert max(len(row.start) for row in rows) <= PATH_CHARS_MAX
    assert merge_requests([rows, rows]) == rows
    found = {row.path or row.start for row in summarize_requests([rows]) if "yyy" not in row.start}
    assert found == {"/health", "/users/{any}/files/{ambiguous}"}


@pytest.mark.parametrize(("size", "rest"), [(450, ""), (30, "/a%2Fb"), (30, "/" + "x" * 600), (9, "/a%2Fb")])
def test_a_start_hides_the_pieces_of_a_secret_that_has_slashes(size, rest):
    rng = random.Random(4)
    secrets = (base64.b64encode(rng.randbytes(size)).decode() for _ in range(300))
    starts = (recorded(f"/files/{secret}{rest}")[0].start for secret in secrets)
    pieces = [piece for start in starts for piece in re.findall("/([^/{}]{6,})", start)]
    assert len(pieces) < 10, "only the few that read as words"


@pytest.mark.parametrize("name", ["v1beta1", "oauth2", "getUserById", "Downloads", "API", "team-a.tar"])
def test_a_start_keeps_a_name(name):
    assert recorded(f"/{name}/{'x' * 600}")[0].start == f"/{name}/{{any}}"


def test_a_plain_escaped_slash_needs_no_list_of_interpretations(monkeypatch):
    rng = random.Random(5)
    pieces = ("/", "/", "%2F", "%2f", "%5C", "a", "b.c", "@d", "17", "%20", "%3A", ".", "..", ";", "%2E", "%25")
    paths = ["/" + "".join(rng.choices(pieces, k=rng.randint(1, 9))) + rng.choice("a/") for _ in range(4000)]
    for request in (Request("GET", path) for path in paths):
        if request.ambiguity:
            assert start_of(request.target) == start_of_ambiguous(request.target, request.unaltered_paths()), request
    monkeypatch.delattr(Request, "unaltered_paths")
    rows = recorded("/projects/team%2Fapp/issues", "/queues/%2F/mail")
    assert [row.start for row in rows] == ["/projects/{ambiguous}", "/queues/{ambiguous}"]
