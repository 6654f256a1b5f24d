"""Which of Envoy's log entries are failures."""

from __future__ import annotations

import pytest
from envoy.data.accesslog.v3.accesslog_pb2 import HTTPAccessLogEntry

from node.api.envoy.failed_calls import METADATA_KEY, _failed_or_sampled, _request_failure, version_in


@pytest.mark.parametrize(
    ("status", "headers", "is_failure"),
    [
        (401, {}, True),
        (401, {"www-authenticate": "Basic"}, False),
        (401, {"www-authenticate": 'Bearer error="invalid_token"'}, True),
        (200, {"grpc-status": "14"}, True),
        (200, {"grpc-status": "12"}, True),
        (200, {"grpc-status": "5"}, False),
        (200, {"grpc-status": "0"}, False),
        (200, {}, False),
    ],
)
def test_headers_decide_whether_a_response_is_a_failure(
    status: int, headers: dict[str, str], is_failure: bool
) -> None:
    entry = HTTPAccessLogEntry()
    entry.response.response_code.value = status
    entry.response.response_headers.update(headers)
    assert (_request_failure(entry) is not None) == is_failure


def test_an_envoy_of_an_older_release_keeps_its_filter() -> None:
    assert version_in({}) == 0
    assert "UNIMPLEMENTED" not in str(_failed_or_sampled(version_in({METADATA_KEY: True})))
    assert "UNIMPLEMENTED" in str(_failed_or_sampled(version_in({METADATA_KEY: "2"})))
