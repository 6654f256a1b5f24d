"""Only `node.host.stored_files` decodes a file that Lictor has saved, so that all readers survive the same damage."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
DECODES_A_FILE = re.compile(
    r"\b(json|msgpack|tomllib|decoder)\.(load\(|(decode|loads)\([^\n]*\.read(_bytes|_text)?\()", re.IGNORECASE
)
ALLOWED = {
    "cli/api/local_nodes.py": "everyday commands read these hints, and must not load msgspec",
    "cli/commands/connect/gateway_bootstrap.py": "the user's file",
    "node/config/consul/keyring.py": "Consul's file",
    "node/migration/consul_files.py": "Consul's files",
    "node/processes/kubernetes/injector.py": "a request",
    "node/server/membership/forced_recovery.py": "the user's peers.json",
    "proxy/redirect/cni.py": "standard input",
}


def test_no_other_module_decodes_a_file() -> None:
    paths = (path for package in ("cli", "node", "proxy", "raftstate") for path in (ROOT / package).rglob("*.py"))
    found = {str(path.relative_to(ROOT)) for path in paths if DECODES_A_FILE.search(path.read_text())}
    assert not found - ALLOWED.keys(), "use node.host.stored_files"


@pytest.mark.parametrize(
    "line", ["json.load(file)", "json.loads(path.read_text())", "msgspec.json.decode(path.read_bytes(), type=str)"]
)
def test_a_copy_is_found(line: str) -> None:
    assert DECODES_A_FILE.search(line)
