"""A real Vault on loopback, which keeps its data across restarts. ``VAULT_PROGRAM`` names the program."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import requests

from tests.support.nodes.dev_agent import running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

PROGRAM = os.environ.get("VAULT_PROGRAM", "")
SIGN_POLICY = 'path "pki/root/sign-intermediate" { capabilities = ["update"] }'


class Vault:
    """One server. Calls use its root token."""

    def __init__(self, directory: Path) -> None:
        (port,) = free_ports(1)
        self.address, self._directory = f"http://127.0.0.1:{port}", directory
        self._process, self._token, self._unseal_key = ExitStack(), "", ""
        (directory / "vault.hcl").write_text(f"""
            storage "file" {{ path = "{directory / "vault-data"}" }}
            listener "tcp" {{ address = "127.0.0.1:{port}" tls_disable = true }}
            api_addr = "{self.address}"
            disable_mlock = true
        """)

    def request(self, method: str, path: str, *, token: str = "", **fields: Any) -> requests.Response:
        headers = {"X-Vault-Token": token or self._token}
        where = {"params": fields} if method == "GET" else {"json": fields}
        return requests.request(method, f"{self.address}/v1/{path}", headers=headers, timeout=PATIENCE_S, **where)

    def write(self, path: str, /, **fields: Any) -> Any:
        response = self.request("POST", path, **fields)
        assert response.ok, response.text
        return response.json() if response.content else None

    def read(self, path: str, /, **fields: Any) -> Any:
        response = self.request("GET", path, **fields)
        assert response.ok, response.text
        return response.json()

    def _health(self) -> int:
        try:
            return self.request("GET", "sys/health").status_code
        except requests.ConnectionError:
            return 0

    def start(self) -> None:
        """Start and unseal it."""
        log, config = self._directory / "vault.log", f"-config={self._directory / 'vault.hcl'}"
        self._process.enter_context(running(PROGRAM, "server", config, log=log))
        wait_until(self._health, explain=log.read_text)
        if not self._token:
            keys = self.write("sys/init", secret_shares=1, secret_threshold=1)
            self._token, self._unseal_key = keys["root_token"], keys["keys"][0]
        self.write("sys/unseal", key=self._unseal_key)
        wait_until(lambda: self._health() == 200, explain=log.read_text)

    def stop(self) -> None:
        self._process.close()

    def create_ca(self) -> str:
        """Create a root at ``pki`` and the policy ``sign`` for it. Return the root in PEM."""
        self.write("sys/mounts/pki", type="pki", config={"max_lease_ttl": "87600h"})
        self.write("sys/policies/acl/sign", policy=SIGN_POLICY)
        root = self.write("pki/root/generate/internal", common_name="Corp Root", key_type="ec", ttl="87600h")
        return str(root["data"]["certificate"])

    def create_token(self, **fields: Any) -> str:
        """Return a token with the policy ``sign``."""
        return str(self.write("auth/token/create", policies=["sign"], **fields)["auth"]["client_token"])


@contextmanager
def vault_server(directory: Path) -> Iterator[Vault]:
    """Run Vault, or skip the test."""
    if not PROGRAM:
        pytest.skip("VAULT_PROGRAM names no program")
    vault = Vault(directory)
    try:
        vault.start()
        yield vault
    finally:
        vault.stop()
