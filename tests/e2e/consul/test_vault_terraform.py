"""Vault and Terraform with Lictor replacing Consul: both use it for state and locks, and Vault registers itself.

Runs where ``VAULT_PROGRAM`` and ``TERRAFORM_PROGRAM`` name the programs; `.ci/full` installs them where it can.
"""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.terminal.flags import Args
from tests.support.nodes.dev_agent import dev_agent, running
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.external

VAULT, TERRAFORM = os.environ.get("VAULT_PROGRAM", ""), os.environ.get("TERRAFORM_PROGRAM", "")


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A Lictor agent, as its address."""
    with dev_agent(tmp_path_factory.mktemp("lictor")) as found:
        yield found


def get(address: str, path: str) -> Any:
    return Api.of(Args({"http-addr": address}, [], [])).get(path).json()


def ran(*command: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)


@pytest.mark.skipif(not VAULT, reason="VAULT_PROGRAM names no program")
def test_vault_stores_its_secrets_and_leader_lock_and_registers_itself(address: str, tmp_path: Path) -> None:
    api, cluster = (f"127.0.0.1:{port}" for port in free_ports(2))
    file, log = tmp_path / "vault.hcl", tmp_path / "log"
    file.write_text(f"""
        storage "consul" {{ address = "{address}" path = "vault/" }}
        service_registration "consul" {{ address = "{address}" }}
        listener "tcp" {{ address = "{api}" tls_disable = true }}
        api_addr = "http://{api}"
        cluster_addr = "http://{cluster}"
        disable_mlock = true
    """)
    environment = {"VAULT_ADDR": f"http://{api}", "HOME": str(tmp_path)}

    def vault(*words: str) -> str:
        done = ran(VAULT, *words, **environment)
        return done.stdout if done.returncode == 0 else ""

    with running(VAULT, "server", f"-config={file}", log=log):
        made = ""

        def founded() -> str:
            nonlocal made
            made = vault("operator", "init", "-key-shares=1", "-key-threshold=1", "-format=json")
            return made

        wait_until(founded, explain=log.read_text)
        keys = json.loads(made)
        environment["VAULT_TOKEN"] = keys["root_token"]
        assert vault("operator", "unseal", keys["unseal_keys_b64"][0])
        wait_until(lambda: "active" in vault("status"), explain=log.read_text)
        assert vault("secrets", "enable", "-path=own", "kv")
        assert vault("kv", "put", "own/shop", "limit=7")
        assert vault("kv", "get", "-field=limit", "own/shop").strip() == "7"
        (lock,) = get(address, "/v1/kv/vault/core/lock")
        assert lock["Session"]
        path = "/v1/health/service/vault?passing&tag=active"
        wait_until(lambda: get(address, path), explain=log.read_text)


@pytest.mark.skipif(not TERRAFORM, reason="TERRAFORM_PROGRAM names no program")
def test_terraform_stores_and_locks_its_state(address: str, tmp_path: Path) -> None:
    started, go_on = tmp_path / "started", tmp_path / "go-on"
    os.mkfifo(go_on)
    (tmp_path / "main.tf").write_text(f"""
        terraform {{
          backend "consul" {{
            address = "{address}"
            scheme  = "http"
            path    = "terraform/state"
          }}
        }}
        resource "terraform_data" "a" {{
          input = "kept"
          provisioner "local-exec" {{ command = "touch {started}; cat {go_on}" }}
        }}
        output "a" {{ value = terraform_data.a.output }}
    """)
    own = {
        "CHECKPOINT_DISABLE": "1",
        "TF_IN_AUTOMATION": "1",
        "TF_CLI_CONFIG_FILE": os.devnull,
        "HOME": str(tmp_path),
    }
    here = f"-chdir={tmp_path}"
    begun = ran(TERRAFORM, here, "init", "-no-color", **own)
    assert begun.returncode == 0, begun.stderr
    apply = (TERRAFORM, here, "apply", "-auto-approve", "-no-color")
    with subprocess.Popen(apply, env=os.environ | own, stdout=subprocess.PIPE, text=True) as first:
        wait_until(started.exists)
        second = ran(*apply, **own)
        go_on.write_text("")
        shown = first.communicate()[0]
    assert (first.returncode, 'a = "kept"' in shown) == (0, True), shown
    assert second.returncode == 1
    assert "Error acquiring the state lock" in second.stderr
    assert ran(TERRAFORM, here, "output", "-raw", "a", **own).stdout == "kept"
    assert get(address, "/v1/kv/terraform/?keys") == ["terraform/state"]
