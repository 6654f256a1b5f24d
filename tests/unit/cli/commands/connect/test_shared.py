"""The shared proxy's flags and its choice of tokens."""

import subprocess
from pathlib import Path

import pytest

from cli.commands.connect.service_tokens import ServiceTokens
from cli.main import main
from cli.terminal.flags import Args
from node.host.host_tokens import save_tokens
from node.host.installation import LICTOR
from tests.support.api import fake_agent


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("-all -transparent", "-transparent cannot be used"),
        ("-all -container web", "-container cannot be used"),
        ("-all -workers 2", "-workers cannot be used"),
        ("-all -- ./web", "-- CMD cannot be used"),
        ("-sidecar-for a -sidecar-for b -public-port 20000", "-public-port cannot be used"),
        ("-all -sidecar-for a", "either -all or -sidecar-for"),
        ("-all -admin-port 19000", "use -admin-port 0"),
        ("-sidecar-for a -exclude b", "-exclude needs -all"),
        ("-sidecar-for a -token-dir .", "use -token-file"),
    ],
)
def test_contradictory_flags_are_rejected(flags: str, error: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert main(["connect", *flags.split()]) == 2
    assert error in capfd.readouterr().err


def test_an_agent_without_the_listing_is_one_error() -> None:
    with fake_agent.agent(lambda *_: (404, b"Invalid URL path")) as agent:
        command = [*LICTOR, "connect", "-all", "-http-addr", agent.address]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "use a Lictor agent, or run separate sidecars" in done.stderr


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A server's data directory, in which each token's secret is its name."""
    monkeypatch.setenv("LICTOR_DATA_DIR", str(tmp_path))
    (tmp_path / "http-addr").write_text("127.0.0.1:8501")
    names = ("management", "dns", "service/web", "instance/web-2")
    save_tokens(tmp_path, {name: name.replace("/", "-") for name in names})
    return tmp_path


def token(tokens: ServiceTokens, service: str, instance: str) -> str:
    return tokens.for_sidecar(service, instance)[0].token


def test_a_service_gets_its_own_token_or_none(host: Path) -> None:
    tokens = ServiceTokens(Args({}, [], []))
    assert token(tokens, "web", "web-1") == "service-web"
    assert token(tokens, "web", "web-2") == "instance-web-2"
    assert token(tokens, "db", "db") == ""
    assert token(tokens, "../management", "../management") == ""
    assert [api.token for api in tokens.for_listing()] == ["dns", "service-web", "instance-web-2", ""]


def test_a_given_token_is_only_for_services_without_their_own(host: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LICTOR_HTTP_TOKEN", "given")
    tokens = ServiceTokens(Args({}, [], []))
    assert token(tokens, "web", "web-1") == "service-web"
    api, description = tokens.for_sidecar("db", "db")
    assert api.token == "given"
    assert "given to the whole process" in description


def test_the_hosts_tokens_go_only_to_its_own_agent(host: Path) -> None:
    tokens = ServiceTokens(Args({"http-addr": "127.0.0.1:8502"}, [], []))
    assert token(tokens, "web", "web-1") == ""
    assert [api.token for api in tokens.for_listing()] == [""]
