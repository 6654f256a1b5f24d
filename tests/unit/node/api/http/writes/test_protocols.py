"""Which services and gateways support rate limits, fault injection and mirroring."""

from typing import Any

import pytest

from node.api.http.writes.protocols import violations

HTTP = {"Kind": "service-defaults", "Protocol": "http"}


@pytest.mark.parametrize(
    ("others", "refused"),
    [
        ([HTTP | {"Name": "api"}, HTTP | {"Name": "next"}], ""),
        ([HTTP | {"Name": "api"}], "'next' is not one: set Protocol to http, http2 or grpc"),
        ([HTTP | {"Name": name, "Protocol": "grpc"} for name in ("api", "next")], ""),
        ([{"Kind": "api-gateway", "Name": "api"}, HTTP | {"Name": "next"}], ""),
        (
            [
                HTTP | {"Name": "api"},
                HTTP | {"Name": "next"},
                {"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "api"}]},
            ],
            "",
        ),
    ],
)
def test_valid_mirror_targets(others: list[dict[str, Any]], refused: str) -> None:
    tests = {"Kind": "request-tests", "Name": "api", "Mirrors": [{"Service": "next"}]}
    found = violations({(one["Kind"], one["Name"]): one for one in (tests, *others)}, ())
    assert "cannot mirror requests to itself" in str(
        violations({("request-tests", "next"): tests | {"Name": "next"}}, ())
    )
    assert [refused in one for one in found] == ([True] if refused else [])


def test_a_tcp_only_gateway_cannot_limit_requests() -> None:
    limits = {("request-limits", "edge"): {"Limits": [{"RequestsPerSecond": 5}]}}
    for kind, listeners, refused in (
        ("api-gateway", [{"Protocol": "tcp"}], True),
        ("api-gateway", [{"Protocol": "tcp"}, {"Name": "web"}], False),
        ("ingress-gateway", [{"Port": 1}], True),
        ("api-gateway", [], False),
    ):
        assert bool(violations(limits | {(kind, "edge"): {"Listeners": listeners}}, ())) is refused


def test_a_fault_at_a_gateway_cannot_name_callers() -> None:
    tests = {"Kind": "request-tests", "Name": "edge", "Faults": [{"Status": 503, "Callers": ["web"]}]}
    entries = {("request-tests", "edge"): tests, ("api-gateway", "edge"): {"Kind": "api-gateway", "Name": "edge"}}
    assert "the clients of a gateway are not services" in str(violations(entries, ()))
