"""Detects the exit of an app that its sidecar did not start.

If the sidecar cannot see the application's process, for example because another user runs it, its upstream ports
stay open for nearly the whole drain period.
"""

import asyncio
from collections.abc import Callable, Collection

lazy import psutil

POLL_S = 0.1
STILL_RUNNING_AFTER_S = 1.0
"""If an app is still listening after this long and has no calls in flight, it is not shutting down."""


def processes_listening(port: int) -> list[psutil.Process]:
    """Return the processes that listen on a TCP port. Processes of other containers or users are not visible."""
    listening = [
        connection for connection in psutil.net_connections("tcp") if connection.status == psutil.CONN_LISTEN
    ]
    pids = {item.pid for item in listening if tuple(item.laddr)[1:2] == (port,)}
    processes = []
    for pid in pids - {None}:
        try:
            processes.append(psutil.Process(pid))
        except psutil.NoSuchProcess:
            continue
    return processes


async def wait_for_app_exit(port: int, live_calls: Callable[[], int]) -> bool:
    """Wait until the app on ``port`` has exited, or is evidently not shutting down.

    Return False if its processes are not visible.
    """
    processes = await asyncio.to_thread(processes_listening, port)
    if not processes:
        return False
    exited = asyncio.ensure_future(wait_for_exit(processes))
    try:
        while not exited.done():
            await asyncio.wait({exited}, timeout=STILL_RUNNING_AFTER_S)
            listening = await asyncio.to_thread(processes_listening, port)
            if listening and not live_calls():
                break
    finally:
        exited.cancel()
    return True


async def wait_for_exit(processes: Collection[psutil.Process]) -> None:
    """Wait until all of the processes have exited."""
    while any(_is_running(process) for process in processes):  # noqa: ASYNC110 - they are not our children
        await asyncio.sleep(POLL_S)


def _is_running(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
