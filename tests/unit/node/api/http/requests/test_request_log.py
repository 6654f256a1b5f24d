"""The log of API requests: what is logged, what never is, and how often."""

import logging
from pathlib import Path

import pytest

from node.api.http.requests.request_log import LINES_PER_WINDOW, WINDOW_S, Exchange, RequestLog
from tests.support.api.http_api import serving
from tests.unit.node.api.http.support_api import text

SECRET = "6b1d0c52-0000-4000-8000-000000000001"


def logged(caplog: pytest.LogCaptureFixture, level: int = logging.WARNING) -> list[str]:
    return [one.getMessage() for one in caplog.records if one.name == "lictor.http" and one.levelno == level]


async def test_a_rejected_registration_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with serving(tmp_path) as node:
        body = {"Name": "shop\nlevel=crit", "Check": {"TTL": "soon"}}
        await text(node, "PUT", f"/v1/agent/service/register?token={SECRET}", json=body)
        await text(node, "GET", "/v1/kv/missing")
    (line,) = logged(caplog)
    assert line.startswith(
        r"PUT /v1/agent/service/register ('shop\nlevel=crit') from 127.0.0.1 failed with status 400"
    )
    assert "Check.TTL: invalid duration 'soon'" in line
    assert SECRET not in line


async def test_a_rejected_transaction_is_logged_with_its_errors(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(tmp_path) as node:
        operation = {"Service": {"Verb": "set", "Node": "nope", "Service": {"ID": "shop", "Service": "shop"}}}
        await text(node, "PUT", "/v1/txn", json=[operation])
    (line,) = logged(caplog)
    assert "failed with status 409: operation 0: Missing node registration of 'nope'" in line


async def test_a_write_that_fails_on_the_fast_path_is_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(tmp_path) as node:
        body = {"Node": "db", "Address": "10.0.0.1", "Check": {"Name": "up", "ServiceID": "nobody"}}
        status, reason = await text(node, "PUT", "/v1/catalog/register", json=body)
    assert logged(caplog) == [f"PUT /v1/catalog/register ('db') from 127.0.0.1 failed with status {status}: {reason}"]


async def test_level_debug_shows_every_request(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "lictor.http")
    async with serving(tmp_path) as node:
        await text(node, "PUT", "/v1/kv/a", data=b"1")
        for _ in range(3):  # the stored response serves the last two
            await text(node, "GET", "/v1/kv/a?stale")
    lines = [line for line in logged(caplog, logging.DEBUG) if "/v1/kv/a" in line]
    assert lines == [f"{method} /v1/kv/a from 127.0.0.1: status 200" for method in ("PUT", "GET", "GET", "GET")]


@pytest.mark.parametrize(
    ("path", "route", "reason"),
    [
        (f"/v1/acl/token/{SECRET}", "/v1/acl/token/{id}", f"token {SECRET} not found"),
        ("/v1/acl/destroy/s3cret", "unknown", "Invalid URL path"),
        ("/v1/acl/token", "/v1/acl/token", "SecretID 's3cret': it must be a UUID"),
        ("/v1/agent/check/register", "/v1/agent/check/register", "TCP: 'tcp://me:s3cret@db:1' has a scheme"),
        ("/v1/agent/check/register", "/v1/agent/check/register", "HTTP: 'ftp://db/up?key=s3cret' is not a URL"),
    ],
)
def test_secrets_are_not_logged(path: str, route: str, reason: str, caplog: pytest.LogCaptureFixture) -> None:
    RequestLog().record(Exchange("PUT", path, route, "10.0.0.1", 400), reason)
    (line,) = logged(caplog)
    assert SECRET not in line
    assert "s3cret" not in line


def test_a_flood_is_limited_and_hides_nothing_on_other_routes(caplog: pytest.LogCaptureFixture) -> None:
    now = 0.0
    requests = RequestLog(lambda: now)
    for number in range(1000):
        requests.record(Exchange("GET", f"/v1/kv/{number}", "/v1/kv/{key}", "10.0.0.1", 403))
    assert len(logged(caplog)) == LINES_PER_WINDOW + 1
    caplog.clear()
    for _ in range(5):
        requests.record(Exchange("PUT", "/v1/txn", "/v1/txn", "10.0.0.2", 409))
    now += WINDOW_S
    requests.record(Exchange("GET", "/v1/kv/a", "/v1/kv/{key}", "10.0.0.1", 403))
    assert logged(caplog) == [
        "PUT /v1/txn from 10.0.0.2 failed with status 409",
        f"{1000 - LINES_PER_WINDOW} earlier warnings for /v1/kv/{{key}} were suppressed",
        "GET /v1/kv/a from 10.0.0.1 failed with status 403",
    ]
