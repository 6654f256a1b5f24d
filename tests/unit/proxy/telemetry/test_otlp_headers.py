"""Headers sent to an OTLP collector, as configured by environment variables."""

import logging

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cli.main import main
from proxy.net.tasks import Tasks
from proxy.roles.options import SidecarOptions
from proxy.telemetry.otlp_headers import CHARS_MAX, endpoint_of, headers_of, read_headers, resource_of
from proxy.telemetry.span_export import SpanExporter
from tests.support.promises import eventually
from tests.support.telemetry.otlp import Collector
from tests.support.telemetry.spans import recorded

SECRET = "Bearer 5ecret"


@pytest.mark.parametrize(
    ("text", "headers"),
    [
        ("", ()),
        (" , ", ()),
        ("api-key=abc", (("api-key", "abc"),)),
        (" a = 1 ,b=2,", (("a", "1"), ("b", "2"))),
        ("authorization=Bearer%20abc%3D%3D", (("authorization", "Bearer abc=="),)),
        ("Authorization=Basic dTpw==", (("Authorization", "Basic dTpw=="),)),
        ("a=x%2Cy", (("a", "x,y"),)),
        ("a=1+2", (("a", "1+2"),)),
        ("a=", (("a", ""),)),
    ],
)
def test_pairs_are_parsed_with_or_without_encoding(text: str, headers: tuple[tuple[str, str], ...]) -> None:
    assert read_headers(text) == headers


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("ok=1,5ecret", "pair 2 must be"),
        ("=5ecret", "pair 1 must be"),
        ("a b=5ecret", "pair 1 must be"),
        ("a=5ecret%0D%0AHost: x", "value of a may"),
        ("a=5ecret%00", "value of a may"),
        ("a=5ecretä", "value of a may"),
        ("Content-Length=5ecret", "Content-Length cannot"),
        ("host=5ecret", "host cannot"),
        ("a=" + "5ecret" * CHARS_MAX, "longer than"),
    ],
)
def test_an_invalid_header_is_rejected_without_revealing_its_value(text: str, why: str) -> None:
    with pytest.raises(ValueError, match=why) as caught:
        read_headers(text)
    assert "5ecret" not in str(caught.value)


@given(st.text())
def test_every_parsed_header_can_be_sent(text: str) -> None:
    try:
        headers = read_headers(text)
    except ValueError:
        return
    for name, value in headers:
        assert name.isascii()
        assert name.isprintable()
        assert not {"\r", "\n", "\0"} & set(value)


def test_the_traces_variable_overrides_the_general_one() -> None:
    both = {"OTEL_EXPORTER_OTLP_HEADERS": "a=1", "OTEL_EXPORTER_OTLP_TRACES_HEADERS": "a=2"}
    assert headers_of({}) == ()
    assert headers_of(both) == (("a", "2"),)
    assert headers_of({**both, "OTEL_EXPORTER_OTLP_TRACES_HEADERS": ""}) == (("a", "1"),)


def test_a_sidecar_does_not_start_with_invalid_headers(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "5ecret")
    assert main(["connect", "-id", "a", "-otlp-endpoint", "http://127.0.0.1:4318"]) == 2
    told = capsys.readouterr().err
    assert told.startswith("Error: lictor connect: OTEL_EXPORTER_OTLP_HEADERS: pair 1 ")
    assert "5ecret" not in told


async def test_headers_are_sent_only_to_the_collector(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("proxy.telemetry.span_export.EXPORT_S", 0.01)
    caplog.set_level(logging.DEBUG)
    collector, tasks = Collector(), Tasks("test")
    headers = (("Authorization", SECRET), ("X-Scope-OrgID", "team"))
    exporter = SpanExporter(await collector.start(), dict, tasks, headers=headers)
    collector.answers = [(401, {}, b"")]
    exporter.record(recorded())
    await eventually(lambda: bool(collector.headers))
    await exporter.close()
    await tasks.close()
    await collector.stop()
    shown = collector.headers[0]
    assert (shown["Authorization"], shown["X-Scope-OrgID"]) == (SECRET, "team")
    assert (shown["User-Agent"], shown["Content-Type"]) == ("lictor", "application/json")
    assert SECRET not in caplog.text
    assert SECRET not in repr(SidecarOptions(otlp_headers=headers))


@pytest.mark.parametrize(
    ("environment", "endpoint"),
    [
        ({}, ""),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://c:4318"}, "http://c:4318/v1/traces"),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://c:4318/otlp/"}, "http://c:4318/otlp/v1/traces"),
        (
            {"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://t/spans", "OTEL_EXPORTER_OTLP_ENDPOINT": "x"},
            "http://t/spans",
        ),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "", "OTEL_EXPORTER_OTLP_ENDPOINT": "http://c"}, "http://c/v1/traces"),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://c:4317", "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"}, ""),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://c:4318", "OTEL_TRACES_EXPORTER": "none"}, ""),
        ({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://c:4318", "OTEL_SDK_DISABLED": "true"}, ""),
    ],
)
def test_the_environments_collector_is_used_if_valid(environment: dict[str, str], endpoint: str) -> None:
    assert endpoint_of(environment) == endpoint


def test_the_environment_names_the_service_and_its_resource() -> None:
    environment = {"OTEL_RESOURCE_ATTRIBUTES": "service.name=a,team=x%2Cy", "OTEL_SERVICE_NAME": "shop"}
    assert resource_of(environment) == (("service.name", "shop"), ("team", "x,y"))
    with pytest.raises(ValueError, match="OTEL_RESOURCE_ATTRIBUTES: pair 2"):
        resource_of({"OTEL_RESOURCE_ATTRIBUTES": "a=b,c"})
