"""``exec=COMMAND``: runs a program that prints addresses.

Its arguments and its standard error may contain credentials, so neither is logged.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Mapping, Sequence

from node.config.auto_join.errors import AutoJoinError

TIMEOUT_S = 30.0
OUTPUT_BYTES_MAX = 64 * 1024


async def addresses(command: Sequence[str], environment: Mapping[str, str]) -> list[str]:
    """Run a command without a shell, and return the words that it prints. Raises AutoJoinError."""
    # With asyncio's own pipes, waiting for the process would also wait for any child that inherited the pipe.
    read_fd, write_fd = os.pipe()
    stdout = asyncio.StreamReader()
    with os.fdopen(write_fd, "wb") as write_end:
        transport, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(stdout), os.fdopen(read_fd, "rb", buffering=0)
        )
        with contextlib.closing(transport):
            null = asyncio.subprocess.DEVNULL
            try:
                process = await asyncio.create_subprocess_exec(
                    *command, stdin=null, stdout=write_end, stderr=null, env=dict(environment), start_new_session=True
                )
            except OSError as error:
                raise AutoJoinError(f"cannot run the command: {error.strerror}") from None
            write_end.close()
            return (await _output_of(process, stdout)).decode(errors="replace").split()


async def _output_of(process: asyncio.subprocess.Process, stdout: asyncio.StreamReader) -> bytes:
    output = b""
    code = None
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while chunk := await stdout.read(OUTPUT_BYTES_MAX):
                output += chunk
                if len(output) > OUTPUT_BYTES_MAX:
                    raise AutoJoinError(f"the command printed more than {OUTPUT_BYTES_MAX} bytes, and was killed")
            code = await process.wait()
    except TimeoutError:
        raise AutoJoinError(f"the command did not finish within {TIMEOUT_S:g} s, and was killed") from None
    finally:
        if code is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await asyncio.shield(process.wait())
    if code:
        raise AutoJoinError(f"the command exited with status {code}: run it as the agent's user to see its errors")
    return output
