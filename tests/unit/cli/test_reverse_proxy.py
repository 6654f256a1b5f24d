"""Commands that reach the agent through a reverse proxy."""

from itertools import islice

import pytest

from cli.api.client import Api
from cli.commands.kv import watch
from cli.errors import NoAgent, OutcomeUnknown, UserFacingError
from tests.support.api.fake_agent import LICTOR_VERSION, Reply, agent


def page(status: int, **headers: str) -> Reply:
    return status, b"<html>", {"Content-Type": "text/html", **headers}


@pytest.mark.parametrize("status", [400, 401, 413, 502, 504])
def test_an_error_page_is_reported_with_its_status(status: int) -> None:
    with (
        agent(lambda n, _: page(status)) as proxy,
        pytest.raises(NoAgent, match=f"a proxy .* responded with {status}"),
    ):
        Api(proxy.address).get("/v1/kv/a")


def test_a_write_that_times_out_at_the_proxy_may_have_been_applied() -> None:
    with agent(lambda n, _: page(504), LICTOR_VERSION) as proxy, pytest.raises(OutcomeUnknown, match="504"):
        Api(proxy.address).write("PUT", "/v1/kv/a", b"x", once=True)


@pytest.mark.parametrize("status", [301, 308])
def test_a_redirected_write_stays_the_same_write(status: int) -> None:
    with (
        agent(lambda n, _: (200, b"true")) as real,
        agent(lambda n, path: page(status, Location=f"http://{real.address}/eu{path}")) as proxy,
    ):
        assert Api(proxy.address).put("/v1/kv/a", b"x", {"cas": "1"}).json() is True
    assert real.requests == [("PUT", "/eu/v1/kv/a?cas=1", proxy.requests[0][2])]
    assert real.bodies == [b"x"]


@pytest.mark.parametrize(
    ("location", "requests"),
    [("/login?to=/v1/kv/a", 1), ("/eu/v1/kv/b", 1), ("http://127.0.0.2:1/v1/kv/a", 1), ("/eu/v1/kv/a", 11)],
)
def test_a_redirect_elsewhere_or_in_a_loop_is_an_error(location: str, requests: int) -> None:
    with agent(lambda n, _: page(302, Location=location)) as proxy, pytest.raises(UserFacingError, match="redirects"):
        Api(proxy.address).get("/v1/kv/a")
    assert len(proxy.requests) == requests


def test_consuls_redirect_to_a_cleaned_path_is_left_to_the_caller() -> None:
    with agent(lambda n, _: page(301, Location="/v1/kv/a/b")) as consul:
        assert Api(consul.address).get("/v1/kv/a//b", accepted=(301,)).status == 301


@pytest.mark.parametrize("failure", [page(504), (502, b"Bad Gateway")])
def test_a_watch_reads_without_blocking_after_an_error(failure: Reply, monkeypatch: pytest.MonkeyPatch) -> None:
    def script(number: int, path: str) -> Reply:
        return failure if number in (2, 3) else (200, b"%d" % number, {"X-Consul-Index": str(number)})

    monkeypatch.setattr(watch, "RETRY_S", 0.001)
    with agent(script) as proxy:
        changes = watch.watch_changes(Api(proxy.address), ("/v1/catalog/nodes", []), single=False)
        assert [state for _, state in islice(changes, 3)] == [1, 4, 5]
    assert ["index=" in path for _, path, _ in proxy.requests] == [False, True, False, False, True]
