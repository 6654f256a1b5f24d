"""The API client: bounded waiting during elections, safe retries, and an exit code for each kind of failure."""

import io
import socket
import threading
import time
from collections.abc import Callable

import pytest

from cli.api.client import Api
from cli.errors import NoAgent, NoLeader, OutcomeUnknown, Rejected, UsageError, UserFacingError
from cli.main import main
from cli.terminal.flags import Args
from node.errors import UnknownOutcome
from tests.support.api.fake_agent import ENFORCED, ENFORCEMENT_PATH, LICTOR_VERSION, Reply, agent
from tests.support.promises import Since


def test_waits_through_an_election() -> None:
    with agent(lambda n, _: (500, b"No cluster leader") if n < 4 else (200, b"[]")) as fake:
        assert Api(fake.address).get("/v1/catalog/nodes").json() == []
    assert len(fake.requests) == 4


def test_gives_up_after_the_bounded_time() -> None:
    with agent(lambda n, _: (500, b"No cluster leader")) as fake:
        since = Since()
        with pytest.raises(NoLeader):
            Api(fake.address, wait_s=0.4).get("/v1/catalog/nodes")
        since.took(2.0)
    assert len(fake.requests) > 1


def test_losing_the_agent_during_a_snapshot_is_not_an_internal_error() -> None:
    with agent(lambda n, _: None) as fake:
        api = Api(fake.address)
        with pytest.raises(UserFacingError, match="the response was cut short"):
            list(api.read_stream("/v1/snapshot"))
        with pytest.raises(OutcomeUnknown, match="may or may not have been applied"):
            api.put_stream("/v1/snapshot", iter([b"state"]))


def test_a_write_is_retried_with_the_same_request_id() -> None:
    with agent(lambda n, _: None if n < 3 else (200, b"true"), LICTOR_VERSION) as fake:
        assert Api(fake.address).put("/v1/kv/a", b"x").json() is True
    assert len(fake.requests) == 3
    ids = {request[2] for request in fake.requests}
    assert len(ids) == 1
    assert len(ids.pop()) >= 16


@pytest.mark.parametrize("version", [(404, b""), (200, b'{"SHA": "0123abcd", "HumanVersion": "1.20.0"}')])
def test_an_unconfirmed_write_is_not_repeated_to_a_consul_agent(version: Reply) -> None:
    with agent(lambda n, _: None if n == 1 else (200, b"true"), version) as fake, pytest.raises(OutcomeUnknown):
        Api(fake.address).put("/v1/kv/a", b"x")
    assert len(fake.requests) == 1


def test_an_unconfirmed_write_is_not_repeated_until_the_agent_is_identified() -> None:
    with agent(lambda n, _: None if n == 1 else (200, b"true"), (502, b"")) as fake, pytest.raises(OutcomeUnknown):
        Api(fake.address, wait_s=0.5).put("/v1/kv/a", b"x")
    assert len(fake.requests) == 1


def test_two_writes_have_two_request_ids() -> None:
    with agent(lambda n, _: (200, b"true")) as fake:
        Api(fake.address).put("/v1/kv/a", b"x")
        Api(fake.address).put("/v1/kv/a", b"x")
    assert fake.requests[0][2] != fake.requests[1][2]


def test_an_unanswered_write_is_reported_as_unknown_not_failed() -> None:
    with agent(lambda n, _: None) as fake:
        with pytest.raises(OutcomeUnknown):
            Api(fake.address, wait_s=1.0).put("/v1/kv/a", b"x")


def test_a_non_idempotent_request_is_sent_once() -> None:
    with agent(lambda n, _: None if n == 1 else (200, b"true")) as fake:
        with pytest.raises(OutcomeUnknown):
            Api(fake.address).write("POST", "/v1/operator/raft/transfer-leader", once=True)
    assert len(fake.requests) == 1
    script = lambda n, _: (500, b"No cluster leader") if n == 1 else (200, b"true")  # noqa: E731
    with agent(script) as fake:
        Api(fake.address).write("POST", "/v1/operator/raft/transfer-leader", once=True)
    assert len(fake.requests) == 2, "what was not begun is sent again"


def test_an_unknown_outcome_stays_unknown_if_the_leader_is_lost_later() -> None:
    script = lambda n, _: None if n == 1 else (500, b"No cluster leader")  # noqa: E731
    with agent(script) as fake:
        with pytest.raises(OutcomeUnknown):
            Api(fake.address, wait_s=1.0).put("/v1/kv/a", b"x")


def test_a_live_agent_without_a_server_response_means_no_leader() -> None:
    def script(n: int, path: str) -> Reply:
        if path != "/v1/agent/version":  # a client agent without servers waits with all that it asks them for
            time.sleep(1.5)
        return 200, b"{}"

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("node.api.client.client.GRACE_S", -0.3)
        with agent(script) as fake:
            with pytest.raises(NoLeader, match="is running"):
                Api(fake.address, wait_s=0.2).get("/v1/kv/a")
            with pytest.raises(OutcomeUnknown, match="is running, but the servers did not confirm"):
                Api(fake.address, wait_s=0.2).put("/v1/kv/a", b"1")


def test_a_write_whose_agent_vanished_after_it_was_sent_is_unknown() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"

        def take_one_and_vanish() -> None:
            connection, _ = listener.accept()
            listener.close()
            connection.recv(65536)
            connection.close()

        thread = threading.Thread(target=take_one_and_vanish)
        thread.start()
        with pytest.raises(OutcomeUnknown, match="may have been applied"):
            Api(address, wait_s=1.0).put("/v1/kv/a", b"x")
        thread.join()


def test_a_request_to_a_busy_agent_is_retried() -> None:
    with agent(lambda n, _: (429, b"too busy") if n == 1 else (200, b"1")) as fake:
        assert Api(fake.address).get("/v1/x").json() == 1


@pytest.mark.slow
def test_a_slow_rejection_is_not_reported_as_an_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    def script(n: int, path: str) -> Reply:
        time.sleep(1.2)
        return 503, b"nothing was written"

    monkeypatch.setattr("node.api.client.client.GRACE_S", 0.5)
    monkeypatch.setattr("cli.api.client.Api.is_reachable", lambda api: True)
    with agent(script) as fake, pytest.raises(UserFacingError, match=r"^nothing was written$"):
        Api(fake.address, wait_s=1.6).put("/v1/kv/a", b"1")


def test_a_refusal_is_final() -> None:
    with agent(lambda n, _: (400, b"Missing service name")) as fake:
        with pytest.raises(Rejected, match="Missing service name") as error:
            Api(fake.address).put("/v1/agent/service/register", {})
    assert error.value.status == 400
    assert len(fake.requests) == 1


def test_not_found_can_be_a_valid_result() -> None:
    with agent(lambda n, _: (404, b"no")) as fake:
        assert Api(fake.address).get("/v1/kv/x", allow_404=True).status == 404
        with pytest.raises(Rejected):
            Api(fake.address).get("/v1/kv/x")


def _closed_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def test_a_missing_agent_error_says_what_to_start() -> None:
    with pytest.raises(NoAgent, match="lictor cluster up"):
        Api(f"127.0.0.1:{_closed_port()}").get("/v1/x")


@pytest.mark.parametrize("address", ["host:port", "ftp://x", "http://", "unix:relative", ":::"])
def test_bad_addresses(address: str) -> None:
    with pytest.raises((UsageError, NoAgent)):
        Api(address, wait_s=0.1).get("/v1/x")


def test_the_address_comes_from_flag_then_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("LICTOR_HTTP_ADDR", raising=False)
    monkeypatch.delenv("CONSUL_HTTP_ADDR", raising=False)
    assert Api.of(Args({}, [], [])).address == "127.0.0.1:8500"
    monkeypatch.setenv("CONSUL_HTTP_ADDR", "c:1")
    assert Api.of(Args({}, [], [])).address == "c:1"
    monkeypatch.setenv("LICTOR_HTTP_ADDR", "l:1")
    assert Api.of(Args({}, [], [])).address == "l:1"
    assert Api.of(Args({"http-addr": "f:1"}, [], [])).address == "f:1"
    assert Api("https://h:1/").endpoint.url == "https://h:1"


@pytest.mark.parametrize(
    ("script", "code"),
    [
        (lambda n, p: (200, b'["dc1"]'), 0),
        (lambda n, p: (403, b"Permission denied"), 1),
        (lambda n, p: (500, b"No cluster leader"), 4),
    ],
)
def test_exit_codes(script: Callable[[int, str], Reply], code: int) -> None:
    with agent(script) as fake:
        assert main(["catalog", "datacenters", "-http-addr", fake.address, "-wait", "200ms"]) == code


def test_exit_codes_without_an_agent_and_with_an_unknown_outcome(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["members", "-http-addr", f"127.0.0.1:{_closed_port()}"]) == 3
    with agent(lambda n, _: None) as fake:
        assert main(["kv", "put", "a", "b", "-http-addr", fake.address, "-wait", "200ms"]) == 5
    assert "may or may not" in capsys.readouterr().err


def test_create_of_an_existing_intention_is_one_clear_error(capsys: pytest.CaptureFixture[str]) -> None:
    with agent(lambda n, _: (500, b"duplicate intention found: web => db")) as fake:
        assert main(["intentions", "create", "web", "db", "-http-addr", fake.address]) == 1
    assert "-replace" in capsys.readouterr().err


def test_create_sends_permissions_for_verbs(capsys: pytest.CaptureFixture[str]) -> None:
    answers = {
        "/v1/connect/intentions": b'{"ID": "x"}',
        "/v1/catalog/services": b'{"echo-server": []}',
        "/v1/health/connect/echo-client-1": b"[]",
    }
    row = b'{"SourceName": "echo-client-1", "SourceService": "", "DestinationName": "echo-server"}'
    with agent(lambda n, path: ENFORCED if ENFORCEMENT_PATH in path else (200, answers.get(path, row))) as fake:
        code = main(
            ["intentions", "create", "-from", "echo-client-1", "-to", "echo-server", "-verb", "http",
             "-http-addr", fake.address]
        )  # fmt: skip
    printed = capsys.readouterr()
    assert code == 0
    assert printed.out == "Created: echo-client-1 => echo-server (allow)\nEnforced on 2 proxies\n"
    assert "'echo-client-1' is not registered in this datacenter" in printed.err
    assert "echo-server" not in printed.err


@pytest.mark.parametrize(
    "typed",
    [
        ["intentions", "create", "-from", "a"],
        ["intentions", "create", "a"],
        ["intentions", "create", "a", "b", "-from", "a"],
        ["intentions", "create", "a", "b", "-allow", "-deny"],
        ["intentions", "create", "a", "b", "-verb", "SHOUT"],
        ["intentions", "create", "a", "b", "-verb", "http", "-deny"],
        ["services", "register"],
        ["services", "register", "-name", "a", "-port", "x"],
        ["identity", "revoke"],
        ["identity", "revoke", "-serial", "1", "-service", "a"],
        ["kv", "get"],
        ["connect"],
        ["connect", "-id", "a", "-service-id", "b"],
        ["connect", "-id", "a", "-workers", "0"],
        ["connect", "-id", "a", "-otlp-sample", "1"],
        ["connect", "-id", "a", "-otlp-endpoint", "http://127.0.0.1:4318", "-otlp-sample", "1.5"],
        ["connect", "-id", "a", "-otlp-endpoint", "127.0.0.1:4318"],
        ["connect", "-id", "a", "-otlp-endpoint", "http://"],
        ["connect", "-id", "a", "-otlp-endpoint", "http://127.0.0.1:x"],
        ["connect", "-id", "a", "-otlp-endpoint", "http://me:secret@127.0.0.1:4318"],
        ["connect", "-id", "a", "-otlp-endpoint", "http://127.0.0.1:4318/?token=x"],
        ["kv", "get", "-stale", "-consistent", "a"],
    ],
)
def test_usage_errors_ask_no_agent(typed: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*typed]) == 2
    assert capsys.readouterr().err.startswith("Error: ")


def test_errors_of_the_client_are_cli_errors() -> None:
    with agent(lambda n, _: (200, b"<html>")) as fake:
        with pytest.raises(UserFacingError, match="not JSON"):
            Api(fake.address).get("/v1/x").json()


def test_an_unknown_outcome_says_what_to_do_at_a_terminal() -> None:
    """The API's own advice speaks of request ids, which nobody at a terminal has."""
    with agent(lambda n, path: (500, str(UnknownOutcome()).encode())) as fake:
        with pytest.raises(OutcomeUnknown) as caught:
            Api(fake.address, wait_s=0.2).put("/v1/kv/a", b"1")
    assert "request id" not in str(caught.value)
    assert "Check whether it was applied, then run the command again" in str(caught.value)


def test_only_a_successful_response_replaces_the_content_of_a_file() -> None:
    file = io.BytesIO(b"earlier")
    with agent(lambda _, path: (404, b"missing")) as fake:
        assert Api(fake.address).get("/v1/kv/a", allow_404=True, into=file).body == b"missing"
    with agent(lambda _, path: (200, b"new")) as fake:
        assert Api(fake.address).get("/v1/kv/a", into=file).body == b""
    assert file.getvalue() == b"new"
