"""``snapshot save`` and ``restore`` show progress, and give up on a frozen agent but not on a slow transfer."""

import http.server
import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import repeat
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.errors import EXIT_NO_AGENT, EXIT_UNKNOWN
from cli.main import main
from cli.terminal.input.snapshot_files import read_snapshot
from node.api.client.response import Response
from proxy.http_client.agent_messages import Headers
from raftstate.state.machine import StateMachine
from raftstate.storage.snapshot_format import SnapshotEncoder, SnapshotHeader
from tests.support.api.fake_agent import Server

STALL_S = 0.5
Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cli.commands.snapshot.transfer.STALL_S", STALL_S)
    monkeypatch.setattr("cli.commands.snapshot.transfer.PROBE_INTERVAL_S", 0.05)
    monkeypatch.setattr("cli.terminal.progress.DELAY_S", 0.1)
    monkeypatch.setattr(
        "cli.terminal.progress.INTERVAL_S", 0.1
    )  # on a busy machine, the first message is of an earlier step


def snapshot() -> bytes:
    encoder = SnapshotEncoder(SnapshotHeader(7, 1, {}, 0.0))
    with StateMachine().snapshot() as chunks:
        return b"".join([encoder.start(), *map(encoder.chunk, chunks), encoder.finish()])


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "s").write_bytes(snapshot())
    return tmp_path / "s"


@contextmanager
def agent(*, freezes: bool, is_slow: bool = False) -> Iterator[str]:
    """Run an agent that may freeze when a transfer starts. A frozen one that is slow still sends the snapshot."""
    frozen, done = threading.Event(), threading.Event()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            is_transfer = self.path.startswith("/v1/snapshot")
            if is_transfer and freezes:
                frozen.set()
            if frozen.is_set() and not (is_transfer and is_slow):
                done.wait()
                return
            if self.command == "PUT":
                while size := int(self.rfile.readline(), 16):
                    self.rfile.read(size + 2)
                self.rfile.readline()
            body = snapshot() if is_transfer else b'{"SourceDatacenter": ""}'
            self.send_response(404 if self.path.startswith("/v1/kv/") else 200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            step = len(body) // 20 + 1
            for start in range(0, len(body), step):
                time.sleep(STALL_S / 10 if is_transfer else 0)  # in total, twice the stall timeout
                self.wfile.write(body[start : start + step])

        do_PUT = do_GET

        def log_message(self, format: str, *args: object) -> None:
            """Keep the test's output clean."""

    with Server(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            done.set()
            server.shutdown()
            thread.join()


def run(command: str, address: str, file: Path) -> int:
    return main(["snapshot", command, "-http-addr", address, "-wait", "100ms", str(file)])


@pytest.mark.parametrize(("command", "outcome"), [("restore", "was not applied"), ("save", "was not saved")])
def test_an_agent_that_is_already_frozen(command: str, outcome: str, file: Path, capsys: Capture) -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        assert run(command, f"127.0.0.1:{frozen.getsockname()[1]}", file) == EXIT_NO_AGENT
    *_, progress, error = capsys.readouterr().err.splitlines()
    assert "Waiting for the agent" in progress
    assert "has not responded for 0.5 s" in error
    assert outcome in error


def test_a_restore_that_was_sent_may_still_be_applied(file: Path, capsys: Capture) -> None:
    with agent(freezes=True) as address:
        assert run("restore", address, file) == EXIT_UNKNOWN
    assert "may have been applied, or may be applied when the agent resumes" in capsys.readouterr().err


def test_a_restore_that_was_cut_short_is_not_applied(
    file: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    summary = read_snapshot(file, lambda chunk: None)
    monkeypatch.setattr("cli.commands.snapshot.command.read_snapshot", lambda *_: summary)
    os.truncate(file, 1 << 28)  # more than the socket buffers hold
    with agent(freezes=True) as address:
        assert run("restore", address, file) == EXIT_NO_AGENT
    errors = capsys.readouterr().err
    assert "of 268.4 MB" in errors
    assert "The restore was not applied" in errors


def test_a_stalled_save_keeps_the_previous_file(file: Path, capsys: Capture) -> None:
    with agent(freezes=True) as address:
        assert run("save", address, file) == EXIT_NO_AGENT
    assert "has not responded" in capsys.readouterr().err
    assert (list(file.parent.iterdir()), file.read_bytes()) == ([file], snapshot())


@pytest.mark.parametrize(("command", "freezes"), [("restore", False), ("save", True)])
def test_a_slow_transfer_succeeds(command: str, freezes: bool, file: Path, capsys: Capture) -> None:
    """Either a response to a probe, or moving data, shows that the agent is alive."""
    with agent(freezes=freezes, is_slow=True) as address:
        assert run(command, address, file) == 0
    assert " s)" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("status", "outcome", "text", "code"),
    [
        (500, "unknown", "no quorum: retry with the same request id. A retry with the same X header is safe", 5),
        (503, "", "the connection to s1 broke", 5),
        (503, "not-applied", "the connection to s1 broke", 1),
        (500, "", "No cluster leader", 4),
        (409, "", "this is a snapshot of another cluster", 1),
    ],
)
def test_a_failed_restore_states_its_outcome(
    status: int, outcome: str, text: str, code: int, file: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def put_stream(_api: Api, _path: str, blocks: Iterator[bytes], **_: object) -> Response:
        list(blocks)
        headers = Headers([("X-Lictor-Outcome", outcome)] if outcome else [])
        return Response(status, headers, text.encode())

    monkeypatch.setattr(Api, "put_stream", put_stream)
    with agent(freezes=False) as address:
        assert run("restore", address, file) == code
    errors = capsys.readouterr().err
    assert ("may have been applied" in errors, "was not applied" in errors) == (code == 5, code != 5)
    assert "the same" not in errors


@pytest.mark.parametrize(("is_sent", "code", "text"), [(False, 130, "was not applied"), (True, 5, "may have been")])
def test_an_interrupted_restore_states_its_outcome(
    is_sent: bool, code: int, text: str, file: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def put_stream(_api: Api, _path: str, blocks: Iterator[bytes], **_: object) -> Response:
        list(blocks if is_sent else ())
        raise KeyboardInterrupt

    monkeypatch.setattr(Api, "put_stream", put_stream)
    with agent(freezes=False) as address:
        assert run("restore", address, file) == code
    assert text in capsys.readouterr().err


def test_a_restore_reads_a_pipe(monkeypatch: pytest.MonkeyPatch) -> None:
    saved = snapshot()
    sent: list[bytes] = []
    monkeypatch.setattr(
        "cli.commands.snapshot.command.upload", lambda _api, _bar, blocks, *_, **__: sent.extend(blocks)
    )
    reader, writer = os.pipe()
    os.write(writer, saved)
    os.close(writer)
    with os.fdopen(reader), agent(freezes=False) as address:
        assert run("restore", address, Path(f"/dev/fd/{reader}")) == 0
    assert b"".join(sent) == saved


def test_an_early_rejection_is_not_reported_as_a_broken_pipe() -> None:
    def reject() -> None:
        with listener.accept()[0] as connection:
            connection.recv(1024)
            connection.sendall(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 13\r\n\r\nACL not found")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=reject)
        thread.start()
        response = Api(f"127.0.0.1:{listener.getsockname()[1]}").put_stream("/v1/snapshot", repeat(b"x" * 8192))
        thread.join()
    assert (response.status, response.text) == (403, "ACL not found")
