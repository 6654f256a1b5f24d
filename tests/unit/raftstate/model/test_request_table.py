"""Recording folds the IDs in paths, and keeps their names."""

import re
import string
from collections.abc import Iterable
from random import Random
from urllib.parse import unquote

import pytest

from raftstate.model.proxy.path_patterns import allowing_regex, exact_regex
from raftstate.model.proxy.request_table import (
    FOLDED_PARTS_MAX,
    ROWS_MAX,
    RequestTable,
    cleaned_requests,
    merge_requests,
    summarize_requests,
)
from raftstate.model.proxy.traffic import ObservedRequest


def recorded(paths: Iterable[str], method: str = "GET") -> tuple[ObservedRequest, ...]:
    table = RequestTable()
    for now, path in enumerate(paths, 1):
        table.record(method, path, now)
    return table.requests()


def texts(requests: Iterable[ObservedRequest]) -> set[str]:
    return {item.pattern or item.path for item in requests}


def words(count: int, seed: int = 0) -> list[str]:
    rng = Random(seed)
    return ["".join(rng.choices("abcdefghijklmnop", k=9)) for _ in range(count)]


@pytest.mark.parametrize(
    ("path", "pattern"),
    [
        ("/v2/orders/4711/items/0", "/v2/orders/{n}/items/{n}"),
        ("/orders/17.json", "/orders/{n}.json"),
        ("/orders/ORD-1001/items", "/orders/ORD-{n}/items"),
        ("/a/subscription_100123.pdf", "/a/subscription_{n}.pdf"),
        ("/jobs/17:cancel", "/jobs/{n}:cancel"),
        ("/a/1b4e28ba-2fa1-41d2-883f-0016d3cca427", "/a/{uuid}"),
        ("/a/1B4E28BA-2FA1-41D2-883F-0016D3CCA427/", "/a/{UUID}/"),
        ("/days/2027-01-05", "/days/{date}"),
        ("/reset/cus_N7frFeUfNV2Hib", "/reset/{token}"),
        ("/b%20c+/7", "/b%20c+/{n}"),
    ],
)
def test_ids_are_folded_by_their_shape(path: str, pattern: str) -> None:
    (row,) = recorded([path])
    assert (row.path, row.pattern) == ("", pattern)
    assert all(re.fullmatch(regex(pattern), path.replace("%20", " ")) for regex in (exact_regex, allowing_regex))


@pytest.mark.parametrize(
    "path", ["/oauth2/authorized-applications", "/ListObjectVersionsByID", "/SOME_LONG_CONSTANT_NAME", "/a;v=1/17"]
)
def test_names_are_kept(path: str) -> None:
    assert [item.path for item in recorded([path])] == [path]


@pytest.mark.parametrize("path", ["/v1", "/sha256", "/utf-16", "/a-1000b"])
def test_names_with_a_short_number_are_kept(path: str) -> None:
    assert [item.path for item in recorded([path])] == [path]


def test_a_path_cannot_pose_as_a_pattern() -> None:
    assert [item.path for item in recorded(["/a/{any}"])] == ["/a/%7Bany}"]


def test_values_that_were_used_once_are_folded_for_their_operation_only() -> None:
    rows = recorded([*(f"/users/{name}/posts" for name in words(8)), *["/users/me/settings"] * 2])
    assert len(rows) == 9, "later calls may show that they are names"
    assert texts(summarize_requests([rows])) == {"/users/{any}/posts", "/users/me/settings"}


def test_several_positions_are_folded() -> None:
    paths = [
        f"/repos/{a}/{b}/{name}" for name in ("tags", "keys") for a, b in zip(words(20), words(20, 1), strict=True)
    ]
    assert texts(summarize_requests([recorded(paths)])) == {"/repos/{any}/{any}/tags", "/repos/{any}/{any}/keys"}


def test_names_that_recur_are_not_folded() -> None:
    paths = [f"/api/{name}" for name in words(70)]
    assert texts(summarize_requests([recorded(paths * 3 + [f"/api/{name}" for name in words(9, 1)])])) >= set(paths)
    at_two_sidecars = [recorded(paths), recorded(["/", *paths])]
    assert texts(summarize_requests(at_two_sidecars)) >= set(paths)


def test_many_names_that_recur_are_not_folded_together() -> None:
    paths = [f"/api/{a}/{b}" for a, b in zip(words(150), words(150, 1), strict=True)]
    by_subject = [f"/api/{subject}/{name}" for seed, subject in enumerate(words(15)) for name in words(10, seed + 1)]
    for names in (paths, by_subject):
        assert texts(summarize_requests([recorded(names * 2)])) == set(names)


def test_a_full_table_folds_even_values_that_recur() -> None:
    rows = recorded(["/status", *(f"/users/{name}" for name in words(2 * ROWS_MAX) for _ in range(2))])
    assert texts(rows) == {"/status", "/users/{any}"}


def test_a_full_table_folds_owners_and_repositories_and_keeps_the_operations() -> None:
    rng = Random(0)
    owners = words(8)
    repositories = words(16, 1)
    operations = [name + rest for name in words(50, 2) for rest in ("", "/list", "/list/all")]
    rows = recorded(f"/repos/{rng.choice(owners)}/{rng.choice(repositories)}/{item}" for item in operations * 12)
    assert {text.split("/", 4)[4] for text in texts(rows)} == set(operations)


def test_grpc_methods_are_never_folded() -> None:
    methods = [f"/shop.v1.Shop/Get{name}" for name in words(ROWS_MAX + 10)]
    assert texts(summarize_requests([recorded(methods[:40], "POST")])) == set(methods[:40])
    assert texts(recorded(methods, "POST")) == {*methods[:ROWS_MAX], ""}


def test_merging_the_same_rows_again_changes_nothing() -> None:
    first = recorded(f"/users/{name}" for name in words(5))
    second = recorded(f"/users/{name}" for name in words(ROWS_MAX + 1, 1))
    assert merge_requests([first, first]) == first
    merged = merge_requests([first, second])
    assert merged == merge_requests([second, first]) == merge_requests([merged, first]) == second


@pytest.mark.parametrize("seed", range(2))
def test_no_request_is_lost(seed: int) -> None:
    rng = Random(seed)
    values = [*words(12), "7", "", "a:b", "x:", "a.json"]
    paths = ["/" + "/".join(rng.choices(values, k=rng.randint(1, 4))) for _ in range(1800)]
    for rows in (recorded(paths), summarize_requests([recorded(paths[:900]), recorded(paths[900:])])):
        assert len(rows) <= ROWS_MAX + 1
        known = re.compile("|".join(exact_regex(text) if text else ".*" for text in texts(rows)))
        assert all(map(known.fullmatch, paths))
        assert all(item.last for item in rows)


def random_text(rng: Random, size: int, alphabet: str = string.ascii_letters + string.digits + "-_") -> str:
    return "".join(rng.choices(alphabet, k=size))


@pytest.mark.parametrize(
    ("method", "template", "pattern"),
    [
        ("GET", "/reset/eyJhbGciOiJIUzI1NiJ9.{0}.{1}", "/reset/{any}.{token}"),
        ("GET", "/confirm/NDI.Z4Ax9w.{0}/done", "/confirm/{any}.{token}/done"),
        ("GET", "/confirm/{0}.1799999999", "/confirm/{token}.{any}"),
        ("GET", "/paseto/v4.local.{0}", "/paseto/v4.local.{token}"),
        ("GET", "/orders/17;jsessionid={0}.node1", "/orders/{n};jsessionid={token}.node1"),
        ("GET", "/a;v=1/{0}", "/a;v=1/{token}"),
        ("GET", "/download/{0}%3D%3D", "/download/{token}"),
        ("GET", "/download/{0}%2B{1}%3D", "/download/{any}"),
        ("POST", "/bot123456789:{0}/send", "/{any}:{token}/send"),
        ("POST", "/hooks/T01/a{2}", "/hooks/T01/{token}"),
        ("GET", "/sessions/{3}", "/sessions/{token}"),
        ("GET", "/static/app.min.{0}.js.map", "/static/app.min.{token}.js.map"),
    ],
)
def test_long_secrets_are_replaced(method: str, template: str, pattern: str) -> None:
    rng = Random(0)
    plain = string.ascii_letters + string.digits
    lowercase = string.ascii_lowercase + string.digits
    paths = [
        template.format(
            random_text(rng, 43), random_text(rng, 43), random_text(rng, 43, plain), random_text(rng, 40, lowercase)
        )
        for _ in range(40)
    ]
    rows = recorded(paths, method)
    assert texts(rows) == {pattern}
    assert all(re.fullmatch(allowing_regex(pattern), unquote(path)) for path in paths)
    assert cleaned_requests(rows) is rows
    assert texts(cleaned_requests(tuple(ObservedRequest(method, path, 1.0) for path in paths))) == {pattern}


def test_a_secret_does_not_absorb_the_names_beside_it() -> None:
    rows = recorded(["/reset/form", f"/reset/eyJhbGciOiJIUzI1NiJ9.{random_text(Random(0), 43)}"] * 2)
    assert texts(summarize_requests([rows])) == {"/reset/form", "/reset/{any}.{token}"}


def test_a_secret_beside_an_escaped_slash_is_not_recorded() -> None:
    assert texts(recorded([f"/a%2Fb/{random_text(Random(0), 43)}"])) == {""}


def test_the_positions_of_very_deep_paths_are_not_compared() -> None:
    rng = Random(0)
    paths = ["/" + "/".join(rng.choices("abcdefgh", k=FOLDED_PARTS_MAX + 1)) for _ in range(ROWS_MAX + 9)]
    assert texts(recorded(paths)) == {*paths[:ROWS_MAX], ""}
