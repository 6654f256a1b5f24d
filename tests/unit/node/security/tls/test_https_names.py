"""The names in HTTPS certificates, and the edit of ``cluster.toml`` that turns HTTPS on."""

from pathlib import Path

from node.config.file import parse_config
from node.config.toml_text import with_node_keys
from node.security.tls.https_names import client_names, server_names, unproven_addresses

CONFIG = parse_config('[nodes.s1]\nrole = "server"\n', Path("cluster.toml"))


def test_a_client_agent_gets_none_of_a_servers_names() -> None:
    taken = server_names(CONFIG, "s1", ["2001:db8::1", "0.0.0.0"])
    assert client_names(CONFIG, "S1", ["2001:DB8:0::1", "10.0.0.2", "::", "mesh.example"], taken) == ["10.0.0.2"]


def test_agents_behind_one_nat_share_its_address() -> None:
    wanted = ["10.0.0.2", "192.0.2.1", "127.0.0.2", "::", "web.example"]
    assert unproven_addresses(wanted, ["::ffff:192.0.2.1"]) == {"10.0.0.2"}


def test_an_edit_keeps_comments_and_other_sections() -> None:
    text = '# mine\n[nodes."a.b"]\nhttps_port = 1\nzone = "z"  # why\n\n[nodes.c]\nhttps_port = 2\n'
    edited = with_node_keys(text, "a.b", {"https_port": None, "https_names": ["x"]})
    assert edited == '# mine\n[nodes."a.b"]\nzone = "z"  # why\nhttps_names = ["x"]\n\n[nodes.c]\nhttps_port = 2\n'
    assert with_node_keys(text, "c", {"https_port": 2, "https_names": None}) == text


def test_a_form_that_cannot_be_edited_is_reported() -> None:
    assert with_node_keys('[nodes.a]\nhttps_names = [\n  "x",\n]\n', "a", {"https_names": ["y"]}) is None
    assert with_node_keys('nodes.a.role = "server"\n', "a", {"https_port": 1}) is None
