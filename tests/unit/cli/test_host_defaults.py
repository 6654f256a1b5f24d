"""Which of a host's tokens a command uses if it is given none."""

from pathlib import Path

import pytest

from cli.connection import GATEWAY_NAME, resolve_token
from cli.flags import Args
from cli.host_defaults import ADDRESS_FILE, DATA_DIR_VARIABLE
from node.host.host_tokens import save_tokens


@pytest.mark.parametrize(
    ("flags", "token"),
    [
        ({}, "dns"),
        ({GATEWAY_NAME: "edge"}, "edge"),
        ({"sidecar-for": "web-1"}, "web"),
        ({"sidecar-for": "other"}, "dns"),
        ({"sidecar-for": "../dns"}, "dns"),
        ({GATEWAY_NAME: "edge", "http-addr": "192.0.2.1:8500"}, ""),
    ],
)
def test_a_proxy_prefers_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flags: dict, token: str) -> None:
    monkeypatch.setenv(DATA_DIR_VARIABLE, str(tmp_path))
    (tmp_path / ADDRESS_FILE).write_text("127.0.0.1:8500\n")
    save_tokens(tmp_path, {"dns": "dns", "service/edge": "edge", "instance/web-1": "web"})
    assert resolve_token(Args(flags, (), ())) == token
