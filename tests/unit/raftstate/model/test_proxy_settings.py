"""Every reader of a proxy's settings gets the same typed values."""

import pytest

from raftstate.model.proxy.settings import resolve_settings


@pytest.mark.parametrize("key", ["bind_port", "Bind_Port"])
@pytest.mark.parametrize(
    ("value", "port"),
    [(80, 80), ("80", 80), (80.0, 80), (-1, 0), (65536, 0), (True, 0), ("x", 0), (None, 0), ([], 0)],
)
def test_a_port_is_read_in_any_spelling(key: str, value: object, port: int) -> None:
    assert resolve_settings({key: value}).bind_port == port
    assert resolve_settings({}, None, {"Config": {key: value}}).bind_port == port


def test_the_protocol_comes_from_the_most_specific_source() -> None:
    everyone = {"Config": {"Protocol": "http"}}
    assert resolve_settings({}).protocol == ""
    assert resolve_settings({"protocol": ""}, {}, everyone).protocol == "http"
    assert resolve_settings({}, {"Protocol": "grpc"}, everyone).protocol == "grpc"
    assert resolve_settings({"protocol": "tcp"}, {"Protocol": "grpc"}, everyone).protocol == "tcp"
