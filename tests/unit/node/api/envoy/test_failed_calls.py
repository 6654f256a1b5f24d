"""Which of Envoy's log entries are failures."""

import pytest
from envoy.data.accesslog.v3.accesslog_pb2 import HTTPAccessLogEntry

from node.api.envoy.failed_calls import _request_failure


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
