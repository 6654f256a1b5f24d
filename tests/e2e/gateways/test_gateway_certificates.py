"""Gateway certificates that need attention are reported where operators will see them."""

import sys
from pathlib import Path

import pytest

from cli.local.cluster.ports import free_ports
from tests.support.gateways.ingress import certificate_for, stored
from tests.support.gateways.requests import get
from tests.support.nodes.processes import Mesh, running
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


def test_an_expiring_or_unreadable_certificate_is_reported(lictor: Mesh, tmp_path: Path) -> None:
    (listener,) = free_ports(8443, 1)
    certificate = certificate_for("127.0.0.1", days=3, age=87)
    files = stored(certificate, tmp_path)
    kept = {"Certificate": files.certificate, "PrivateKey": files.private_key}
    shown = {"Certificates": [{"Kind": "file-system-certificate", "Name": "old"}]}
    listeners = [{"Name": "web", "Port": listener, "TLS": shown}]
    api = lictor.api()
    api.put("/v1/config", {"Kind": "file-system-certificate", "Name": "old", **kept})
    api.put("/v1/config", {"Kind": "api-gateway", "Name": "way", "Listeners": listeners})

    def status() -> str:
        conditions = api.get("/v1/config/api-gateway/way").json()["Status"]["Conditions"]
        return " ".join(one["Message"] for one in conditions if one["Type"] == "Trouble")

    log = tmp_path / "log"
    command = [sys.executable, "-m", "cli", "gateway", "way"]
    with log.open("w") as output, running(command, env=lictor.environment(), stdout=output, stderr=output):
        wait_until(lambda: "the certificate for 127.0.0.1 expires on" in status(), explain=status)
        assert "the certificate for 127.0.0.1 expires on" in " ".join(lictor.lictor("status").stdout.split())
        Path(files.certificate).write_text("nonsense")
        said = f"the certificate {files.certificate} cannot be loaded"
        wait_until(lambda: said in status(), explain=status)
        assert said in " ".join(lictor.lictor("status").stdout.split())
        assert get(f"https://127.0.0.1:{listener}/", certificate.certificate)[0] == 404, "it is shown on"
        assert log.read_text().count(said) == 1
