"""Local clusters on ``::1``."""

from pathlib import Path

import pytest

from cli.local.cluster.layout import Layout, Plan, write_plan
from cli.local.cluster.supervisor import Supervisor
from node.config.file import parse_config


def test_an_ipv6_cluster_listens_only_on_ipv6_and_is_reachable(tmp_path: Path) -> None:
    write_plan(Layout(tmp_path), Plan(1, 1, ipv6=True))
    supervisor = Supervisor(Layout(tmp_path))
    for node in supervisor.config.nodes.values():
        assert {node.bind_address, node.http_address, node.dns_address, node.grpc_address} == {"::1"}
    assert supervisor.http_addr("client-1") == "[::1]:8500"


@pytest.mark.parametrize(("address", "dialled"), [("::", "[::1]"), ("0.0.0.0", "127.0.0.1")])
def test_a_node_that_listens_on_all_addresses_is_reached_on_loopback(address: str, dialled: str) -> None:
    text = f"""
        [cluster]
        acl_enabled = true
        [nodes.s]
        role = "server"
        http_address = "{address}"
        http_port = 0
        https_port = 8501
        https_cert_file = "a"
        https_key_file = "b"
    """
    node = parse_config(text, Path("cluster.toml")).nodes["s"]
    assert node.http_endpoint == f"{dialled}:0"
