"""``lictor agent -dev`` as test harnesses run it: started with a configuration directory, stopped by a signal."""

import json
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.errors import UserFacingError
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow


def test_dev_agent_serves_the_api_and_its_services_and_cleans_up(tmp_path: Path) -> None:
    http, dns, server, grpc = free_ports(4)
    config = {
        "ports": {"http": http, "dns": dns, "server": server, "grpc": grpc, "serf_lan": 1},
        "gossip_wan": {"gossip_nodes": 3},
        "services": [{"name": "web", "port": 80}],
    }
    (tmp_path / "config.json").write_text(json.dumps(config))
    command = [sys.executable, "-P", "-m", "cli", "agent", "-dev", "-bind=127.0.0.1", f"-config-dir={tmp_path}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as agent:
        api = Api(f"127.0.0.1:{http}", wait_s=1.0)

        def registered() -> bool:
            assert agent.poll() is None, agent.communicate()[0]
            try:
                return "web" in api.get("/v1/catalog/services").json()
            except UserFacingError:
                return False

        try:
            wait_until(registered, 2 * PATIENCE_S)
            directory = Path(next(iter(_own_directories(agent.pid))))
            assert directory.is_dir()

            definition = tmp_path / "more.json"
            definition.write_text('{"services": [{"name": "api"')
            with pytest.raises(UserFacingError, match=r"more\.json is not JSON"):
                api.put("/v1/agent/reload")
            definition.write_text('{"services": [{"name": "api"}]}')
            assert api.put("/v1/agent/reload").headers["X-Lictor-Applied"] == "services"
            assert set(api.get("/v1/agent/services").json()) == {"web", "api"}
            assert not api.put("/v1/agent/reload").headers["X-Lictor-Applied"]
        finally:
            agent.send_signal(signal.SIGTERM)
            printed, _ = agent.communicate(timeout=PATIENCE_S)
    assert agent.returncode == 0, printed
    assert "gossip_wan.gossip_nodes" in printed
    assert not directory.exists()


def test_harnesses_that_start_consul_work_with_it(tmp_path: Path) -> None:
    """The configuration is that of Consul's own ``sdk/testutil``, which starts ``consul`` from the PATH."""
    consul = tmp_path / "consul"
    consul.write_text(f"#!{sys.executable} -P\nfrom cli.main import main\nraise SystemExit(main())\n")
    consul.chmod(0o755)
    http, dns, server, grpc = free_ports(4)
    config = {
        "node_name": "node-8a0a1e0c-5b0a-4d0e-9a53-0d7f2f5e7c11",
        "node_id": "8a0a1e0c-5b0a-4d0e-9a53-0d7f2f5e7c11",
        "performance": {"raft_multiplier": 1},
        "bootstrap": True,
        "server": True,
        "data_dir": str(tmp_path / "data"),
        "segments": None,
        "disable_update_check": True,
        "log_level": "debug",
        "bind_addr": "127.0.0.1",
        "addresses": {},
        "ports": {"http": http, "dns": dns, "server": server, "grpc": grpc, "serf_lan": 1, "serf_wan": -1},
        "acl": {"tokens": {}},
        "connect": {"enabled": True, "ca_config": {"cluster_id": "11111111-2222-3333-4444-555555555555"}},
        "skip_leave_on_interrupt": True,
        "peering": {"enabled": True},
    }
    (tmp_path / "config.json").write_text(json.dumps(config))
    command = [str(consul), "agent", "-config-file", str(tmp_path / "config.json")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as agent:
        assert agent.stdout is not None
        printed = []
        for line in agent.stdout:
            printed.append(line)
            if "Consul agent running!" in line:
                break
        assert agent.poll() is None, printed
        assert Api(f"127.0.0.1:{http}").get("/v1/agent/self").json()["Config"]["NodeID"] == config["node_id"]
        agent.send_signal(signal.SIGINT)
        agent.communicate(timeout=PATIENCE_S)
    assert agent.returncode == 0


def _own_directories(pid: int) -> set[str]:
    """Return the directories below which the process has files open."""
    found = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # it was closed just now
            found |= {str(parent) for parent in link.readlink().parents if parent.name.startswith("lictor-dev-")}
    return found
