"""The decisions of a gRPC authorization server, and the cost of the filter where it is not configured."""

import pytest
from envoy.service.auth.v3.external_auth_pb2 import CheckResponse

from proxy.external_authz.check import Allowed, Denied
from proxy.external_authz.grpc_service import GrpcService
from proxy.filters import external_authz
from proxy.filters.context import FilterContext
from proxy.message.head import NO_REQUEST
from proxy.message.headers import headers_of
from proxy.router.subrequest import Subrequest, SubrequestFailed
from raftstate.model.proxy.external_authz import ExternalAuthz
from raftstate.model.proxy.sidecar import SidecarSelf


def decision(message: bytes, *, cut: int = 0, status: bytes | None = b"0") -> Allowed | Denied:
    response = Subrequest("authz", NO_REQUEST)
    response.status = 200
    response.trailers = [] if status is None else [(b"grpc-status", status)]
    response.body += (b"\0" + len(message).to_bytes(4) + message)[: 5 + len(message) - cut]
    return GrpcService(ExternalAuthz(("service-defaults", "api"))).decision(response)


async def test_no_damaged_response_allows_a_request() -> None:
    denial = CheckResponse(status={"code": 7}).SerializeToString()
    assert decision(denial) == Denied(403, [], b"")
    for cut in range(1, len(denial) + 6):
        with pytest.raises(SubrequestFailed):
            decision(denial, cut=cut)
    injection = CheckResponse(ok_response={"headers": [{"header": {"key": "a", "value": "b\r\nc: d"}}]})
    for message in (denial[:-1], b"\x08\x07", b"\0\0", b"\xff" * 20, injection.SerializeToString()):
        with pytest.raises(SubrequestFailed, match="malformed"):
            decision(message)
    for status in (None, b"14"):
        with pytest.raises(SubrequestFailed):
            decision(b"", status=status)


async def test_an_authorizer_may_pad_the_size_of_a_chunk() -> None:
    response = Subrequest("authz", NO_REQUEST)
    response.write(b"HTTP/1.1 403 No\r\nTransfer-Encoding: chunked\r\n\r\n2  \r\nno\r\n0 \r\n\r\n")
    assert (await response.done, response.status, response.body) == ("", 403, b"no")


async def test_a_server_edits_the_request_but_not_its_framing() -> None:
    edits = {
        "headers": [{"header": {"key": name, "value": "1"}} for name in ("X-User", "Content-Length")],
        "headers_to_remove": ["host", "cookie"],
        "query_parameters_to_set": [{"key": "user", "value": "a b"}],
        "query_parameters_to_remove": ["key"],
    }
    allowed = decision(CheckResponse(ok_response=edits).SerializeToString())
    assert isinstance(allowed, Allowed)
    received = headers_of([(b"host", b"api"), (b"x_user", b"root"), (b"cookie", b"a=b")])
    assert allowed.edited_headers(received).fields() == [(b"host", b"api"), (b"x-user", b"1")]
    assert allowed.edited_target(b"/a?key=1&us%65r=root&page=2") == b"/a?page=2&user=a%20b"


def test_a_service_without_the_extension_has_no_filter() -> None:
    me = SidecarSelf("proxy", "api", "api-1", "node", "dc1", "mesh", "127.0.0.1", 1, "127.0.0.1", 2, "http")
    assert external_authz.build(FilterContext("api", me, router_of=lambda name: None)) is None
