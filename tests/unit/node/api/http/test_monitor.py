"""Log streaming: a level per reader, one line per entry, and cleanup after a reader disconnects."""

import asyncio
import json
import logging
from pathlib import Path

from tests.support.api.http_api import serving
from tests.support.promises import eventually


async def test_the_log_can_be_streamed_below_the_nodes_own_level(tmp_path: Path) -> None:
    root, log = logging.getLogger(), logging.getLogger("raftstate.somewhere")
    before, handlers = root.level, len(root.handlers)
    async with serving(tmp_path) as node:
        async with (
            node.http.get(f"{node.url}/v1/agent/monitor?loglevel=debug&logjson") as debug,
            node.http.get(f"{node.url}/v1/agent/monitor?loglevel=error") as errors,
        ):
            log.debug("two\nlines \x1b[2J")
            log.error("it broke: %s", "x")
            async with asyncio.timeout(10):
                found = []
                while not any(row["@message"].startswith("two") for row in found):
                    found.append(json.loads(await debug.content.readline()))
                assert found[-1]["@level"] == "debug"
                assert found[-1]["@module"] == "raftstate.somewhere"
                line = (await errors.content.readline()).decode()
            assert line.endswith("Z [ERROR] raftstate.somewhere: it broke: x\n")
            await node.put("/v1/agent/service/register", {"Name": "web"})
            async with asyncio.timeout(10):
                while json.loads(await debug.content.readline())["@message"] != "registered service web (web)":
                    pass

        def ended() -> bool:
            log.error("whoever has gone is noticed at the next line")
            return len(root.handlers) == handlers

        await eventually(ended)
        assert root.level == before
