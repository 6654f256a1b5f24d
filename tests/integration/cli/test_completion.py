"""Shell completion of names."""

import asyncio
import shutil
import socket
import sys
from pathlib import Path

import pytest

from cli.commands.completion import names as completion_names
from cli.main import main
from tests.support.api.http_api import serving

SCRIPT = """
    source <(lictor completion bash)
    offer() { COMP_WORDS=(lictor "$@") COMP_CWORD=$#; _lictor; echo "${COMPREPLY[@]}"; }
    offer why -http-addr "$1" w
    offer catalog nodes -http-addr "$1" -service ""
    offer why -http-addr "$1" -path ""
    offer kv get -http-addr "$1" ""
    offer config read -http-addr "$1" -kind service-defaults -name ""
    offer cluster resume -dir "$2" s
    offer cluster resume -dir "$2/none" ""
"""


@pytest.mark.slow
async def test_bash_offers_names_where_one_is_expected(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for name in ("web", "api", "web-sidecar-proxy", "$(echo x)"):
            await node.put("/v1/catalog/register", {"Node": "a", "Address": "::1", "Service": {"Service": name}})
        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "db"})
        (local := tmp_path / "local").mkdir()
        shutil.copy(Path(__file__).parents[3] / "cluster.toml", local)
        environment = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
        shell = await asyncio.create_subprocess_exec(
            "bash", "-c", SCRIPT, "bash", node.url, local, env=environment, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await shell.communicate()
    assert output.decode().splitlines() == ["web", "api web", "", "", "db", "server-1 server-2 server-3", ""]


@pytest.mark.parametrize("listens", [False, True], ids=["down", "frozen"])
def test_unresponsive_agent_yields_no_output(
    listens: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(completion_names, "TIMEOUT_S", 0.1)
    with socket.socket() as agent:
        agent.bind(("127.0.0.1", 0))
        if listens:
            agent.listen()
        assert main(["completion", "names", f"lictor why -http-addr=127.0.0.1:{agent.getsockname()[1]} "]) == 0
    assert tuple(capsys.readouterr()) == ("", "")
