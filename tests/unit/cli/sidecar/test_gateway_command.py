"""``connect envoy -gateway``: a flag is of use to a gateway, or it is named."""

from __future__ import annotations

import pytest

from cli.main import main

GATEWAY = ["connect", "envoy", "-gateway"]


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        (["api", "-register", "-sidecar-for", "web-1"], "-sidecar-for applies only to sidecars"),
        (["api", "-register", "-bootstrap"], "omit -bootstrap"),
        (["mesh", "-register"], "mesh gateways are not supported"),
        (["api", "-prometheus-backend-port", "20100"], "ignoring -prometheus-backend-port"),
        (["api"], "needs -register"),
    ],
)
def test_flags_without_a_use_are_named(typed: list[str], said: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*GATEWAY, *typed]) == 2
    assert said in capsys.readouterr().err
