"""A program that is cancelled leaves no children, and one that exits is awaited until its output ends."""

import asyncio
import os
import signal
import subprocess

import pytest

from node.host.process_group import FREED_DESCRIPTORS_MAX, run_in_group
from tests.support.nodes.processes import is_running
from tests.support.promises import PATIENCE_S, eventually, wait_until
from tests.support.timing.both_loops import both_loops


async def test_a_cancellation_during_the_start_kills_the_children(tmp_path, monkeypatch):
    pid_file = tmp_path / "pid"

    class SlowStart(subprocess.Popen):
        """On a busy machine, the program can get this far before the event loop runs again."""

        def __init__(self, *args, **options):
            super().__init__(*args, **options)
            monkeypatch.undo()
            wait_until(pid_file.exists)
            task.cancel()

    monkeypatch.setattr(subprocess, "Popen", SlowStart)
    script = 'cd "$0"; sleep 600 & echo $! > new; mv new pid; wait'
    task = asyncio.create_task(run_in_group(["sh", "-c", script, str(tmp_path)], 600))
    with pytest.raises(asyncio.CancelledError):
        await task
    await eventually(lambda: not is_running(pid_file.read_text().strip()))


async def test_a_program_that_cannot_start_raises(tmp_path):
    with pytest.raises(FileNotFoundError):
        await run_in_group([str(tmp_path / "missing")], 600)


@both_loops
async def test_a_daemon_with_redirected_output_is_not_awaited():
    output = bytearray()
    script = "sleep 600 > /dev/null 2>&1 & echo $!"
    assert await run_in_group(["sh", "-c", script], PATIENCE_S / 6, on_output=output.extend, with_stderr=True) == 0
    assert is_running(int(output))
    os.kill(int(output), signal.SIGKILL)


@both_loops
async def test_the_copies_are_found_among_many_descriptors_without_listing_them(monkeypatch):
    descriptors = [os.open(os.devnull, os.O_RDONLY) for _ in range(FREED_DESCRIPTORS_MAX * 2)]
    output = bytearray()
    try:
        with monkeypatch.context() as patch:
            patch.delattr(os, "listdir")  # the event loop would wait for it
            await run_in_group(
                ["sh", "-c", "ls -l /proc/$$/fd"], PATIENCE_S, on_output=output.extend, with_stderr=True
            )
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
    pipe = output.partition(b" 1 -> ")[2].split()[0]
    assert output.count(pipe) == 2


@both_loops
async def test_the_output_of_a_background_process_is_awaited():
    output = bytearray()
    script = "(while kill -0 $$ 2> /dev/null; do :; done; echo late >&2) &"
    assert await run_in_group(["sh", "-c", script], PATIENCE_S, on_output=output.extend, with_stderr=True) == 0
    assert output == b"late\n"
