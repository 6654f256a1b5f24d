"""How ``lictor top`` aggregates and displays traffic."""

import io
from typing import Any

from rich.console import Console

from cli.commands.observe.top import build_view, cells, denial_line, render

REFUSED_BY = {"Reason": "denied", "IntentionID": "", "Text": "No intention covers it."}


def pair(source: str, destination: str, calls: float, **more: Any) -> dict[str, Any]:
    zeros: dict[str, Any] = dict.fromkeys(("ErrorsPerSecond", "RefusalsPerSecond", "P50Ms", "P99Ms"), 0.0)
    names = {"Source": source, "Destination": destination, "CallsPerSecond": calls, "Active": 1}
    refusals = {"Refusals": 0, "LastRefusal": "", "RefusedBy": REFUSED_BY}
    return zeros | names | refusals | {"Audited": 0, "LastAudited": "", "AuditedBy": REFUSED_BY} | more


def sidecar(service: str, *, ready: bool = True) -> dict[str, Any]:
    return {"Service": service, "Instance": f"{service}-1", "Node": "n", "Ready": ready}


TRAFFIC = {
    "Pairs": [
        pair("web", "api", 2.0, P50Ms=1.0, P99Ms=9.0),
        pair("cart", "api", 1.0, ErrorsPerSecond=0.5, P50Ms=2.0, P99Ms=4.0),
        pair("api", "db", 9.0),
        pair("web", "db", 0.0, RefusalsPerSecond=1.0, Refusals=7, LastRefusal="2026-01-01T10:20:30.000Z"),
    ],
    "Sidecars": [sidecar("api"), sidecar("api", ready=False), sidecar("db"), sidecar("[red]web")],
    "Silent": ["host-9"],
}


def test_services_sum_their_callers_and_the_busiest_is_first() -> None:
    view = build_view(TRAFFIC, "server-1")
    assert [service["Service"] for service in view.services] == ["db", "api", "[red]web"]
    assert cells(view.services[1]) == ("api", "1/2", 2, "3.0", "0.5", "0.0", "2.0", "9.0", 2)
    assert (cells(view.services[0])[4], *cells(view.services[0])[6:8]) == ("-", "-", "-"), "of TCP none is measured"
    assert [denial_line(each) for each in view.denied] == ["10:20:30  No intention covers it. Denied 7 attempts."]


def test_a_service_whose_calls_are_not_reported_does_not_look_idle() -> None:
    traffic = {"Pairs": [], "Sidecars": [sidecar("api") | {"ReportsCalls": False}, sidecar("db")], "Silent": []}
    assert [cells(row)[3:5] for row in build_view(traffic, "server-1").services] == [("-", "-"), ("0.0", "0.0")]


def test_a_node_whose_rates_are_omitted_is_named() -> None:
    assert build_view(TRAFFIC | {"Late": ["host-2"]}, "server-1").unreported == ["host-2", "host-9"]


def test_calls_allowed_by_audit_mode_are_shown_separately() -> None:
    audited = pair("web", "db", 1.0, Audited=1, LastAudited="2026-01-01T10:20:30.000Z", Refusals=3)
    assert denial_line(audited) == ("10:20:30  No intention covers it. Allowed only by audit mode 1 time.")


def test_the_display_fits_the_terminal_and_escapes_markup_in_names() -> None:
    view = build_view(TRAFFIC, "server-1")
    console = Console(width=100, height=10, record=True, file=io.StringIO())
    console.print(render(view, 10))
    text = console.export_text()
    assert "3 services   12.0 calls/s" in text
    assert "… and 2 more, 1 of them with problems" in text
    console.print(render(view, 40))
    assert "[red]web" in console.export_text()


def test_calls_that_reach_no_instance_are_not_listed_as_denied() -> None:
    cause = {"Reason": "unavailable", "Text": "No gateway."}
    failed = pair("web", "db", 0.0, Refusals=2, LastRefusal="2026-01-01T10:20:30.000Z", RefusedBy=cause)
    console = Console(width=100, height=20, record=True, file=io.StringIO())
    console.print(render(build_view(TRAFFIC | {"Pairs": [failed]}, "server-1"), 20))
    text = console.export_text()
    assert ("No gateway. Failed 2 times." in text, "Denied" in text) == (True, False)


def test_a_denied_caller_in_another_datacenter_is_named() -> None:
    denied = pair("web@dc1", "db", 0.0, Refusals=2, LastRefusal="2026-01-01T10:20:30.000Z")
    assert denial_line(denied) == "10:20:30  No intention covers it. Denied 2 attempts (caller: web@dc1)."
