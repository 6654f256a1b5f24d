"""What the commands say while a leaked node CA is being replaced."""

from pathlib import Path

import pytest

from tests.support.nodes.enforcing import site
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.slow

LEAKED = ("tls", "ca", "rotate", "-leaked")
QUICK = {"dc1": '[liveness]\nheartbeat = "200ms"\nnode_ttl = "2s"'}
FINDING = "a leaked node CA may still be trusted"


async def test_an_unfinished_replacement_fails_the_checks_and_a_repeat_resumes_it(tmp_path: Path) -> None:
    async with site(tmp_path, settings=QUICK) as mesh:
        code, output = await mesh.lictor(*LEAKED, "-confirm-within=100ms")
        assert (code, "xpel" in output) == (7, False), output
        for words in (["status", "-check"], ["check"]):
            code, output = await mesh.lictor(*words)
            assert (code, FINDING in output) == (1, True), output
        assert "A rotation is in progress" in (await mesh.lictor("tls", "ca", "status"))[1]

        code, output = await mesh.lictor(*LEAKED, f"-confirm-within={3 * PATIENCE_S:g}s")
        assert (code, "already being replaced" in output) == (0, True), output
        code, output = await mesh.lictor("status", "-check")
        assert (code, FINDING in output) == (0, False), output


async def test_a_server_that_is_down_keeps_the_node_ca_trusted(tmp_path: Path) -> None:
    async with site(tmp_path, servers=3, clients=0, settings=QUICK) as mesh:
        await mesh.dc1.stop("server-3")

        async def is_named() -> bool:
            code, output = await mesh.lictor(*LEAKED, "-confirm-within=1s")
            assert code != 0, output
            return code == 7 and "lictor expel server-3" in output

        await eventually(is_named)
        code, output = await mesh.lictor("status", "-check")
        (line,) = (line for line in output.splitlines() if FINDING in line)
        assert (code, "server-3" in line) == (1, True), output
        assert "step 1 of 2" in (await mesh.lictor("tls", "ca", "status"))[1]
