"""``lictor connect envoy`` warns if another process, such as a frozen Envoy, already listens on its port."""

import socket

from node.processes.sidecar import envoy_run


def test_a_listener_that_accepts_nothing_is_noticed() -> None:
    with socket.socket() as frozen:
        frozen.bind(("127.0.0.1", 0))
        port = frozen.getsockname()[1]
        assert envoy_run.shared_port_warning("127.0.0.1", port) == ""
        frozen.listen()
        assert f"already listens on 127.0.0.1:{port}" in envoy_run.shared_port_warning("127.0.0.1", port)
