"""Which of a host's tokens a command uses if it is given none."""

import os
import socket
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.api.connection import GATEWAY_NAME, resolve_token
from cli.api.host_defaults import DATA_DIR_VARIABLE
from cli.main import main
from cli.terminal.flags import Args
from node.host.directory import HostDirectory
from node.host.host_socket import socket_address
from node.host.host_tokens import save_tokens
from tests.support.api.fake_agent import agent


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
    (HostDirectory(tmp_path).api_address).write_text("127.0.0.1:8500\n")
    save_tokens(tmp_path, {"dns": "dns", "service/edge": "edge", "instance/web-1": "web"})
    assert resolve_token(Args(flags, (), ())) == token


@pytest.mark.root
@pytest.mark.parametrize("is_named", [False, True])
def test_the_port_is_used_only_if_its_listener_owns_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_named: bool
) -> None:
    monkeypatch.setenv(DATA_DIR_VARIABLE, str(tmp_path))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        (HostDirectory(tmp_path).api_address).write_text(address)
        args = Args({"http-addr": address} if is_named else {}, (), ())
        assert Api.of(args).address == address
        os.chown(tmp_path, 65534, 65534)
        assert Api.of(args).endpoint.scheme == "unix"


def test_the_socket_is_used_also_in_a_long_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = tmp_path / ("long" * 30)
    directory.mkdir()
    monkeypatch.setenv(DATA_DIR_VARIABLE, str(directory))
    with socket.create_server(("127.0.0.1", 0)) as port, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(socket_address(HostDirectory(directory).socket))
        listener.listen()
        (HostDirectory(directory).api_address).write_text(f"127.0.0.1:{port.getsockname()[1]}")
        assert (HostDirectory(directory).socket).samefile(Api.of(Args({}, (), ())).endpoint.path)


@pytest.mark.parametrize(
    ("tokens", "flags", "is_explained"),
    [(["dns"], [], True), (["dns", "management"], [], False), (["dns"], ["-token", "other"], False)],
)
def test_a_denial_names_the_token_that_stands_in_for_a_missing_one(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tokens: list[str],
    flags: list[str],
    is_explained: bool,
) -> None:
    monkeypatch.setenv(DATA_DIR_VARIABLE, str(tmp_path))
    save_tokens(tmp_path, {name: name for name in tokens})
    with agent(lambda *_: (403, b"Permission denied: token lacks permission 'acl:write'")) as fake:
        HostDirectory(tmp_path).api_address.write_text(fake.address)
        assert main(["kv", "put", *flags, "key", "value"]) == 1
    error = capsys.readouterr().err
    assert "lacks permission 'acl:write'" in error
    assert (f"none was found in {tmp_path}/tokens/management, so this host's DNS token" in error) == is_explained
