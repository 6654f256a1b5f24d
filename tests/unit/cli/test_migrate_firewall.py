import socket

import pytest

from cli.commands.migrate.firewall import ServerPorts, require_open
from cli.errors import UserFacingError

HOST = "127.0.0.1"


@pytest.fixture
def open_port():
    with socket.create_server((HOST, 0)) as listener:
        yield listener.getsockname()[1]


@pytest.fixture
def closed_port():
    with socket.socket() as reservation:
        reservation.bind((HOST, 0))
        yield reservation.getsockname()[1]


def test_the_rpc_port_is_always_needed(open_port, closed_port):
    with pytest.raises(UserFacingError, match=f"{HOST}:{closed_port} .Connection refused"):
        require_open([ServerPorts(HOST, closed_port, open_port)], has_joined=True)


def test_the_join_port_is_needed_only_to_join(open_port, closed_port, capsys):
    servers = [ServerPorts(HOST, open_port, closed_port)]
    require_open(servers, has_joined=True)
    require_open([ServerPorts(HOST, open_port, 0)], has_joined=False)
    assert capsys.readouterr().err == ""
    with pytest.raises(UserFacingError, match=f"{HOST}:{closed_port}"):
        require_open(servers, has_joined=False)


def test_one_server_that_is_down_only_causes_a_warning(open_port, closed_port, capsys):
    servers = [ServerPorts(HOST, open_port, open_port), ServerPorts(HOST, closed_port, closed_port)]
    require_open(servers, has_joined=False)
    assert f"{HOST}:{closed_port}" in capsys.readouterr().err


def test_a_host_that_may_join_by_token_is_only_warned_of_the_join_port(open_port, closed_port, capsys):
    require_open([ServerPorts(HOST, open_port, closed_port)], has_joined=False, may_join_by_token=True)
    assert f"{HOST}:{closed_port}" in capsys.readouterr().err
