"""No interface takes the last group of an IPv6 address for a port."""

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from cli.commands.catalog import services
from cli.commands.connect import command, mesh_gateway, proxy
from node.backend.rpc.join import server_addresses
from node.config.definitions.services_and_checks import CheckDefinition
from node.config.file import parse_config
from node.errors import NodeError
from node.multicluster.federation.wan_join import WanJoin
from node.server.membership.forced_recovery import parse_peers
from raftstate.model.values.input_warnings import WarningsTo, lenient
from raftstate.user_errors import UserFacingError

WITHOUT_PORT = ["::1", "2001:db8::10", "fd00::1:80", "[fd00::1]", "[fd00::1:80", "a:b:80"]
NEED_A_PORT = {
    "-tagged-address": services._address,
    "-metrics-addr": command._metrics_address,
    "-listen": lambda text: proxy._address("listen", text),
    "-upstream": lambda text: proxy._upstream(f"db:{text}"),
    "-join": lambda text: server_addresses([text]),
}


@pytest.mark.parametrize("flag", NEED_A_PORT)
def test_a_flag_that_needs_a_port_rejects_an_address_without_one(flag: str) -> None:
    for text in WITHOUT_PORT:
        with pytest.raises((UserFacingError, NodeError), match="PORT"):
            NEED_A_PORT[flag](text)
    for text in ("[fd00::1]:20200", "fd00::1:20200"):  # the second has only one reading
        assert "'fd00::1'" in str(NEED_A_PORT[flag](text))


def test_a_flag_with_an_optional_port_takes_the_whole_address() -> None:
    assert mesh_gateway.gateway_address("fd00::1:80", "-address") == ("fd00::1:80", 0)
    assert mesh_gateway.gateway_address(":80", "-address") == ("", 80)
    with pytest.raises(UserFacingError, match="HOST:PORT"):
        mesh_gateway.gateway_address("a:b:80", "-address")


@pytest.mark.parametrize("kind", ["tcp", "udp", "grpc", "h2ping"])
def test_a_new_check_needs_brackets_around_an_ipv6_address(kind: str) -> None:
    def problem(target: str, **options: bool) -> str:
        return CheckDefinition(interval=10.0, **{kind: target}).problem(scripts_enabled=False, **options)

    assert "brackets" in problem("2001:db8::10")
    assert "brackets" in problem("::1:80")
    assert not problem("[::1]:80")
    assert not problem("::1:80", is_stored=True)
    warnings: list[str] = []
    with lenient(), WarningsTo(warnings.append):
        assert not problem("::1:80")
    assert ["brackets" in text for text in warnings] == [True]


def test_a_forced_member_needs_a_port(tmp_path: Path) -> None:
    config = parse_config('[nodes.s1]\nrole = "server"\n', Path("cluster.toml"))
    (tmp_path / "peers.json").write_text(json.dumps([{"id": "s1", "address": "2001:db8::10"}]))
    with pytest.raises(NodeError, match="HOST:PORT"):
        parse_peers(str(tmp_path / "peers.json"), config)


def test_stored_addresses_of_servers_keep_their_port() -> None:
    assert server_addresses(["fd00::1:8300"], is_stored=True) == [("fd00::1", 8300)]


@pytest.mark.parametrize("address", ["host:123456", "host:http", "a:b:80"])
async def test_a_wan_join_does_not_look_up_a_malformed_address(address: str) -> None:
    joiner = Mock(_local=Mock(node=Mock(wan_port=0)), _own_token=Mock(side_effect=AssertionError("it went on")))
    with pytest.raises(NodeError, match="is not an address"):
        await WanJoin.join(joiner, address)
