"""A node is named after its whole hostname, and one that has the short hostname keeps it."""

import socket

import pytest

from node.config.consul.this_host import this_host
from node.config.consul.translate import translate

HOSTNAME = "app.east.example.com"


@pytest.mark.parametrize(
    ("files", "name"),
    [
        ([], HOSTNAME),
        (["data/app/agent/node-id", "tls/older.pem"], "app"),
        (["tls/app.pem"], "app"),
        ([f"data/{HOSTNAME}/agent/node-id", "tls/app.pem"], HOSTNAME),
        (["data/other/agent/node-id", "tls/other.pem"], HOSTNAME),
    ],
    ids=["new", "existing", "without its state", "renamed to the hostname", "hostname changed"],
)
def test_the_default_name(files, name, tmp_path, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: HOSTNAME)
    for file in files:
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).touch()
    config = {"data_dir": str(tmp_path), "server": True, "bootstrap": True, "bind_addr": "127.0.0.1"}
    assert translate(config, this_host()).node == name
