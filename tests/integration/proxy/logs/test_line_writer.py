"""Log output never blocks its writer: lines are dropped and counted, and the gap is reported."""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from proxy.logs import line_writer
from proxy.logs.line_writer import Descriptor, LineWriter
from raftstate.metrics import Counter
from tests.support.promises import wait_until


class Disk:
    """A place that is full when told so. ``takes``: how many bytes it takes at once."""

    name = "disk"

    def __init__(self) -> None:
        self.text, self.full, self.takes, self.closed = b"", False, 1000, False

    def write(self, lines: memoryview) -> int:
        if self.full:
            raise OSError(28, "No space left on device")
        self.text += bytes(lines[: self.takes])
        return min(len(lines), self.takes)

    def close(self) -> None:
        self.closed = True


def notice(text: str) -> bytes:
    return f"({text})\n".encode()


@contextmanager
def writing(disk: Disk, **options: float) -> Iterator[LineWriter]:
    writer = LineWriter(disk, dropped=Counter(), **options)  # type: ignore[arg-type]
    yield writer
    writer.close()
    assert disk.closed


def test_lines_stay_complete_and_ordered_across_partial_writes() -> None:
    disk = Disk()
    disk.takes = 3
    with writing(disk) as writer:
        for number in range(100):
            writer.put(b"line %d\n" % number)
        writer.flush()
        assert disk.text.splitlines() == [b"line %d" % number for number in range(100)]
        assert writer.dropped == 0


def test_a_full_disk_drops_lines_and_the_next_line_reports_how_many(caplog: pytest.LogCaptureFixture) -> None:
    disk = Disk()
    with writing(disk) as writer:
        writer.notice = notice
        disk.full = True
        for _ in range(3):
            writer.put(b"lost\n")
            writer.flush()
        assert writer.dropped == 3
        assert [record.getMessage() for record in caplog.records] == [
            "disk cannot be written: No space left on device; its lines are dropped until it recovers"
        ], "said once, to the other places of the log"
        disk.full = False
        writer.put(b"kept\n")
        writer.flush()
        assert disk.text == b"(3 lines missing here: No space left on device)\nkept\n"
        writer.put(b"more\n")
        writer.flush()
        assert disk.text.endswith(b"kept\nmore\n")


def test_dropped_lines_are_reported_without_waiting_for_another_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(line_writer, "RETRY_S", 0.01)
    disk = Disk()
    with writing(disk) as writer:
        writer.notice = notice
        disk.full = True
        writer.put(b"lost\n")
        writer.flush()
        disk.full = False
        wait_until(lambda: disk.text == b"(1 line missing here: No space left on device)\n", 10)


def test_drops_from_structured_output_are_reported_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    disk = Disk()
    with writing(disk, batch_delay_s=0.01) as writer:
        disk.full = True
        writer.put(b"{}\n")
        writer.flush()
        disk.full = False
        writer.put(b"[]\n")
        writer.flush()
        assert disk.text == b"[]\n"
        assert caplog.records[-1].getMessage() == "disk: 1 line missing here: No space left on device"


def test_an_unread_pipe_does_not_block() -> None:
    out, into = os.pipe()
    writer = LineWriter(Descriptor("pipe", into), queue_bytes_max=1000, dropped=Counter())
    writer.notice = notice
    line = b"x" * 999 + b"\n"
    began = time.monotonic()
    for _ in range(10_000):
        writer.put(line)
    assert time.monotonic() - began < 5
    wait_until(lambda: writer.dropped > 9000, 10)
    read = b""

    def drain() -> None:
        nonlocal read
        while data := os.read(out, 65536):
            read += data

    reader = threading.Thread(target=drain)
    reader.start()
    writer.put(b"end\n")
    wait_until(lambda: writer.flush() or writer.put(b"end\n") or b"end\n" in read, 10)
    writer.close()
    os.close(into)
    reader.join()
    os.close(out)
    whole = [each for each in read.splitlines() if each == line[:-1]]
    assert len(whole) + writer.dropped >= 10_000
    assert b" lines missing here: they could not be written fast enough)\n" in read


def test_a_pipe_that_another_process_has_made_non_blocking_gets_all_lines() -> None:
    out, into = os.pipe()
    os.set_blocking(into, False)
    writer = LineWriter(Descriptor("pipe", into), dropped=Counter())
    for _ in range(200):
        writer.put(b"x" * 999 + b"\n")
    read = b""
    while len(read) < 200_000:
        read += os.read(out, 65536)
    writer.close()
    assert (read.count(b"\n"), writer.dropped) == (200, 0)
    os.close(into)
    os.close(out)


def test_failing_to_start_a_thread_only_loses_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    disk = Disk()
    with writing(disk) as writer:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refuse)
            writer.put(b"lost\n")
        assert writer.dropped == 1
        writer.put(b"kept\n")
        writer.flush()
        assert disk.text == b"kept\n"


PROGRAM = """
import logging, sys
from proxy.logs.serving_output import log_handler, serving_output
with serving_output():
    logging.basicConfig(handlers=[log_handler()], level=logging.INFO, format="%(levelname)s %(message)s")
    for number in range(2000):
        print("printed", number, "." * 50, flush=True)
        logging.info("logged %d", number)
    logging.info("a mistake in a log call: %d", "x")
    sys.stderr.write("unended")
    open(sys.argv[1], "w").write("served")
"""


def serve(tmp_path: object, redirections: str) -> subprocess.CompletedProcess[str]:
    """Run a program that serves, with its output as a shell redirects it."""
    command = f'"$0" -c "$1" "$2" {redirections}'
    return subprocess.run(
        ["bash", "-c", command, sys.executable, PROGRAM, f"{tmp_path}/served"],
        check=False, capture_output=True, text=True, timeout=60, env={**os.environ, "PYTHONPATH": os.getcwd()},
    )  # fmt: skip


@pytest.mark.parametrize(
    "redirections",
    [">/dev/full 2>&1", ">/dev/full 2>/dev/full", "2>&1 | head -n 1", "2> >(exec sleep 0) >&2", "| exec sleep 2"],
    ids=["full disk", "two full disks", "closed pipe", "closed pipes", "blocked pipe"],
)
def test_a_serving_process_survives_any_output_failure(tmp_path: object, redirections: str) -> None:
    ended = serve(tmp_path, redirections)
    with open(f"{tmp_path}/served") as file:
        assert file.read() == "served", ended.stderr


def test_what_is_printed_and_logged_comes_out_in_order(tmp_path: object) -> None:
    ended = serve(tmp_path, "2>&1")
    lines = ended.stdout.splitlines()
    assert [line.strip(" .") for line in lines[:4]] == ["printed 0", "INFO logged 0", "printed 1", "INFO logged 1"]
    assert len([line for line in lines if line.startswith(("printed", "INFO logged"))]) == 4000
    assert lines[-1] == "unended"
    assert "--- Logging error ---" in lines


def test_log_lines_count_in_the_metrics_of_the_process() -> None:
    disk = Disk()
    disk.full = True
    writer = LineWriter(disk)
    writer.put(b"lost\n")
    writer.close()
    assert line_writer.DROPPED.labels("disk").value == 1
