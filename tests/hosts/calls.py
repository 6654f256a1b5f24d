"""Send calls from a test host while proxies on their path are replaced: ``python -m tests.hosts.calls PORT``.

Makes new calls continuously and keeps some connections open. Each line on stdin is a command with a one-line reply:
``hold`` reopens the long-lived connections, ``held`` reports whether they are ``live``, and ``until-cut`` reports how
many seconds they stayed open. At EOF it prints the number of calls and the lost calls as JSON.
"""

import asyncio
import json
import sys
import time

from tests.support.system.managed import Calls

HELD = 3
WATCH_S = 8.0
"""How long held connections are watched that nobody cuts."""


async def answer(calls: Calls, asked: str) -> str:
    """Do what a line asks for."""
    if asked == "hold":
        calls.let_go()
        for _ in range(HELD):
            await calls.hold()
        return "holds"
    if asked == "held":
        try:
            return "live" if await calls.held_live() else "none"
        except (OSError, EOFError, TimeoutError) as error:
            return f"cut: {error!r}"
    began = time.monotonic()
    try:
        await calls.until_cut(WATCH_S)
    except TimeoutError:
        pass
    return f"{time.monotonic() - began:.1f}"


async def main(port: int) -> None:
    """Call until standard input ends."""
    calls = Calls(port)
    calls.begin()
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(await answer(calls, line.strip()), flush=True)
    await calls.end()
    print(json.dumps({"made": calls.made, "lost": calls.lost}), flush=True)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
