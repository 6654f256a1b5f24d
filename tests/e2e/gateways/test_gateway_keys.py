"""A gateway certificate's private key is never exposed, and applying an exported entry preserves it."""

import json
import subprocess
import sys
import tarfile
import urllib.request
from pathlib import Path

import pytest

from cli.commands.demo.stage import app
from cli.local.cluster.ports import free_ports
from tests.support.gateways.ingress import certificate_for
from tests.support.gateways.requests import get
from tests.support.nodes.processes import Mesh, running
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


def test_no_interface_exposes_the_private_key(lictor: Mesh, tmp_path: Path) -> None:
    port, listener, admin = free_ports(8080, 3)
    certificate = certificate_for("127.0.0.1")
    secrets = [line for line in certificate.private_key.splitlines() if "-" not in line]
    shown = {"Certificates": [{"Kind": "inline-certificate", "Name": "site"}]}
    entries = [
        {
            "Kind": "inline-certificate",
            "Name": "site",
            "Certificate": certificate.certificate,
            "PrivateKey": certificate.private_key,
        },
        {"Kind": "api-gateway", "Name": "keys", "Listeners": [{"Name": "web", "Port": listener, "TLS": shown}]},
        {
            "Kind": "http-route",
            "Name": "site",
            "Parents": [{"Name": "keys"}],
            "Rules": [{"Services": [{"Name": "site"}]}],
        },
    ]
    mesh_file, exported, log = tmp_path / "mesh.json", tmp_path / "export.hcl", tmp_path / "gateway.log"
    mesh_file.write_text(json.dumps({"ConfigEntries": entries, "Intentions": [
        {"Source": "keys", "Destination": "site", "Action": "allow"}
    ]}))  # fmt: skip
    seen: dict[str, str] = {}

    def typed(*words: str) -> str:
        command = [sys.executable, "-m", "cli", *words]
        done = subprocess.run(command, env=lictor.environment(), capture_output=True, text=True, check=True)
        seen[" ".join(words)] = done.stdout + done.stderr
        return done.stdout

    def answers() -> bool:
        return get(f"https://127.0.0.1:{listener}/", certificate.certificate)[0] == 200

    typed("apply", "-dry-run", "-f", str(mesh_file))
    typed("apply", "-dry-run", "-json", "-f", str(mesh_file))
    typed("apply", "-f", str(mesh_file))
    assert "Nothing to do" in typed("apply", "-f", str(mesh_file)), "the key is the certificate's, and so there"
    command = [sys.executable, "-m", "cli", "gateway", "keys", "-verbose", "-admin-port", str(admin)]
    with (
        running([sys.executable, app("echo_server")], env=lictor.environment({"PORT": str(port)})),
        log.open("w") as output,
        running(command, env=lictor.environment(), stdout=output, stderr=output),
    ):
        lictor.stand("site", "site-1", port=port)
        wait_until(answers)
        typed("config", "read", "-kind", "inline-certificate", "-name", "site")
        exported.write_text(typed("export"))
        assert "Nothing to do" in typed("apply", "-f", str(exported))
        entry = json.loads(typed("config", "read", "-kind", "inline-certificate", "-name", "site"))
        (tmp_path / "entry.json").write_text(json.dumps({**entry, "Meta": {"team": "web"}}))
        typed("config", "write", str(tmp_path / "entry.json"))
        assert answers()
        typed("snapshot", "save", str(tmp_path / "backup.snap"))
        typed("snapshot", "inspect", "-json", str(tmp_path / "backup.snap"))
        typed("debug", "-duration", "1s", "-interval", "1s", "-output", str(tmp_path / "debug.tar.gz"))
        for path in ("/v1/config/inline-certificate", "/v1/config/", "/v1/config/inline-certificate/site"):
            seen[path] = lictor.api().get(path).text
        with urllib.request.urlopen(f"http://127.0.0.1:{admin}/config_dump", timeout=10) as answer:
            seen["config_dump"] = answer.read().decode()
    assert "BEGIN CERTIFICATE" in seen["config_dump"]
    with tarfile.open(tmp_path / "debug.tar.gz") as archive:
        for member in archive.getmembers():
            file = archive.extractfile(member)
            seen[f"debug {member.name}"] = file.read().decode() if file is not None else ""
    seen["gateway's log"] = log.read_text()
    for file in lictor.layout.directory.rglob("*"):  # journals, snapshots and logs of all nodes
        if file.is_relative_to(lictor.layout.directory / "data" / "client-1" / "agent" / "cache"):
            assert file.is_dir() or file.stat().st_mode & 0o777 == 0o600  # for the next start of its gateway
        elif file.is_file():
            seen[str(file)] = file.read_bytes().decode("latin-1")
    assert [name for name, text in seen.items() if any(secret in text for secret in secrets)] == []
