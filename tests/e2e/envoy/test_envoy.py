"""Real Envoy sidecars configured by xDS on a real cluster, alone and mixed with Lictor sidecars."""

import socket
import socketserver
import ssl
import struct
from contextlib import suppress
from typing import Any

import psutil
import pytest

from raftstate.model.rows.hosts import serial_pattern
from tests.support.apps.threads import serving
from tests.support.envoy.sidecars import (
    ENVOY,
    GREETING,
    LICTOR,
    TIMEOUT_S,
    Line,
    allow,
    call,
    echo,
    envoy_admin,
    forbid,
    stand,
    tls_of,
    upstream,
)
from tests.support.envoy.workloads import streaming
from tests.support.nodes.processes import Mesh
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow


def test_a_rejected_caller_receives_no_data() -> None:
    class Refusal(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # close by a reset

    with serving(socketserver.TCPServer(("127.0.0.1", 0), Refusal)) as port:
        # In some of them the reset is there before the caller looks whether it is connected.
        assert {call(f"127.0.0.1:{port}") for _ in range(300)} == {b""}


class _Counting(socketserver.StreamRequestHandler):
    """Says how much came, once the caller has said all it has to say."""

    def handle(self) -> None:
        self.wfile.write(b"%d\n" % len(self.rfile.read()))


@pytest.mark.parametrize(("caller", "instance"), [(LICTOR, ENVOY), (ENVOY, LICTOR)])
def test_a_caller_that_half_closes_still_gets_a_response(stage: Mesh, caller: str, instance: str) -> None:
    source, destination = f"asks-by-{caller}", f"counts-by-{instance}"
    with serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), _Counting)) as port:
        stand(stage, instance, destination, port, host=1)
        stand(stage, caller, source, 0, "-upstreams", destination)
        allow(stage, source, destination)
        host, _, number = upstream(stage, f"{source}-1", destination).partition(":")

        def answer(size: int) -> bytes:
            try:
                with socket.create_connection((host, int(number)), TIMEOUT_S) as sock:
                    sock.sendall(bytes(size))
                    sock.shutdown(socket.SHUT_WR)
                    return sock.makefile("rb").read()
            except ConnectionError:
                return b""

        wait_until(lambda: answer(10) == b"10\n", TIMEOUT_S)
        assert [answer(size) for size in (1, 1_000_000, 5)] == [b"1\n", b"1000000\n", b"5\n"]


def test_added_instances_receive_calls_and_removed_ones_do_not(stage: Mesh) -> None:
    allow(stage, "shop", "store")
    with echo("one") as first, echo("two") as second:
        stand(stage, ENVOY, "store", first)
        stand(stage, ENVOY, "shop", 0, "-upstreams", "store")
        address = upstream(stage, "shop-1", "store")
        wait_until(lambda: call(address) == b"one hello\n", TIMEOUT_S)
        stand(stage, LICTOR, "store", second, host=1)
        wait_until(lambda: call(address) == b"two hello\n", TIMEOUT_S)
        stage.end_background("store-1")
        wait_until(lambda: {call(address) for _ in range(6)} == {b"two hello\n"}, TIMEOUT_S)


def test_ca_rotation_loses_no_call(stage: Mesh) -> None:
    allow(stage, "shop", "store")
    with echo() as port:
        stand(stage, ENVOY, "store", port, host=1)
        stand(stage, ENVOY, "shop", 0, "-upstreams", "store")
        address = upstream(stage, "shop-1", "store")
        wait_until(lambda: call(address) == b"one hello\n", TIMEOUT_S)

        def serials() -> set[str]:
            """The serial numbers of what the Envoys show and trust."""
            text = envoy_admin(stage, "shop-1", "certs") + envoy_admin(stage, "store-2", "certs")
            return {line for line in text.splitlines() if "serial_number" in line}

        before = serials()
        live = Line(address)
        assert live.hear() == GREETING
        answers: set[bytes] = set()
        stage.lictor("ca", "rotate", host=0, quiet=True)

        def rotated() -> bool:
            answers.update((call(address), live.ask()))
            # Both leaves are new, and the old root is trusted beside the new one.
            return len(serials() - before) >= 3

        wait_until(rotated, 3 * TIMEOUT_S)
        answers.update(call(address) for _ in range(5))
        assert answers == {b"one hello\n"}
        live.close()


def test_a_revoked_certificate_is_rejected_and_its_connection_closed(stage: Mesh) -> None:
    allow(stage, "shop", "store")
    leaf = stage.api().get("/v1/agent/connect/ca/leaf/shop").json()
    tls = tls_of(stage, "shop")

    def connect(port: int) -> Any:
        raw = socket.create_connection(("127.0.0.1", port), TIMEOUT_S)
        try:
            return tls.wrap_socket(raw)
        except OSError:
            raw.close()
            raise

    def asks(stream: Any) -> bytes:
        try:
            stream.sendall(b"hello\n")
            return bytes(stream.recv(99))
        except OSError, ssl.SSLError:
            return b""

    with echo() as port:
        stand(stage, ENVOY, "store", port)
        public = stage.api().get("/v1/agent/service/store-1-sidecar-proxy").json()["Port"]

        def accepted() -> bool:
            with suppress(OSError), connect(public) as other:
                return all(asks(other) for _ in range(3))
            return False

        for serial in (leaf["SerialNumber"], serial_pattern(leaf["SerialNumber"])):  # one leaf, then its host's
            wait_until(accepted, TIMEOUT_S)
            with connect(public) as live:
                assert asks(live)
                stage.lictor("identity", "revoke", "-serial", serial, host=0, quiet=True)

                def refused() -> bool:
                    try:
                        other = connect(public)
                    except ConnectionError:
                        return False  # Envoy just then replaces the listener; a refusal comes after the handshake
                    with other:
                        # It may hear the greeting: the handshake goes by the service, the serial by the first byte.
                        return all(asks(other) in (b"", GREETING) for _ in range(2)) and not asks(other)

                wait_until(refused, TIMEOUT_S)
                wait_until(lambda: asks(live) == b"", TIMEOUT_S)
            stage.lictor("identity", "restore", "-serial", serial, host=0, quiet=True)
        # No key is in a file of the sidecar's, nor shown to whoever may read its admin endpoint.
        home = stage.directory / "store-1"
        assert "PRIVATE KEY" not in "".join(path.read_text(errors="replace") for path in home.iterdir())
        assert "PRIVATE KEY" not in envoy_admin(stage, "store-1", "config_dump")


def test_an_agent_restart_does_not_disrupt_envoy(stage: Mesh) -> None:
    allow(stage, "shop", "store")
    with echo() as port:
        stand(stage, ENVOY, "store", port)
        stand(stage, ENVOY, "shop", 0, "-upstreams", "store")
        address = upstream(stage, "shop-1", "store")
        wait_until(lambda: call(address) == b"one hello\n", TIMEOUT_S)
        live = Line(address)
        assert live.hear() == GREETING
        stage.cluster("kill", "client-1")
        assert live.ask() == b"one hello\n"
        assert call(address) == b"one hello\n"
        stage.cluster("start", "client-1")
        # Both follow the new agent, which takes their sidecars for passing.
        wait_until(lambda: streaming(stage) == {"shop-1", "store-1"}, TIMEOUT_S)
        assert live.ask() == b"one hello\n"
        forbid(stage, "shop", "store")
        wait_until(lambda: call(address) == b"", TIMEOUT_S, explain=lambda: "it is followed again")
        wait_until(lambda: live.ask() == b"", TIMEOUT_S)
        live.close()


def test_a_paused_envoy_fails_its_check_until_it_resumes(stage: Mesh) -> None:
    with echo() as port:
        stand(stage, ENVOY, "store", port)
        wait_until(lambda: streaming(stage) == {"store-1"}, TIMEOUT_S)
        command = next(one for one in stage.backgrounds if one.name == "store-1")
        (envoy,) = psutil.Process(command.process.pid).children()
        envoy.suspend()
        try:
            wait_until(
                lambda: streaming(stage) == set(), TIMEOUT_S, explain=lambda: "a stopped Envoy answers no ping"
            )
        finally:
            envoy.resume()
        wait_until(lambda: streaming(stage) == {"store-1"}, TIMEOUT_S)


def test_calls_prefer_the_nearest_instance_and_obey_configured_limits(stage: Mesh) -> None:
    allow(stage, "shop", "store")
    limits = {"UpstreamConfig": {"Overrides": [{"Name": "store", "Limits": {"MaxConnections": 2}}]}}
    stage.api().put("/v1/config", {"Kind": "service-defaults", "Name": "shop", **limits})
    prefer = {"PrioritizeByLocality": {"Mode": "failover"}}
    stage.api().put("/v1/config", {"Kind": "service-resolver", "Name": "store", **prefer})
    try:
        with echo("near") as near, echo("far") as far:
            for host, (port, zone) in enumerate(((near, "a"), (far, "b"))):
                row = {"Name": "store", "ID": f"store-{host + 1}", "Port": port, "Locality": {"Zone": zone}}
                stage.api(host).put("/v1/agent/service/register", row)
                (stage.directory / row["ID"]).mkdir(exist_ok=True)
                stage.sidecar(row["ID"], host, ["envoy", "-sidecar-for", row["ID"]], {})
            shop = {"Name": "shop", "ID": "shop-1", "Locality": {"Zone": "a"}}
            stage.api().put("/v1/agent/service/register", shop)
            (stage.directory / "shop-1").mkdir(exist_ok=True)
            stage.sidecar("shop-1", 0, ["envoy", "-sidecar-for", "shop-1", "-upstreams", "store"], {})
            address = upstream(stage, "shop-1", "store")
            wait_until(lambda: {call(address) for _ in range(6)} == {b"near hello\n"}, TIMEOUT_S)
            live: list[Line] = []

            def two_at_a_time() -> bool:
                """Envoy may still count a connection that has just ended."""
                while len(live) < 2:
                    line = Line(address)
                    if line.hear() != GREETING:
                        line.close()
                        return False
                    live.append(line)
                return True

            wait_until(two_at_a_time, TIMEOUT_S)
            assert [call(address) for _ in range(5)] == [b""] * 5, "a third connection at a time is one too many"
            live.pop().close()
            wait_until(lambda: call(address) == b"near hello\n", TIMEOUT_S)
            live.pop().close()
            wait_until(lambda: call(address) == b"near hello\n", TIMEOUT_S)
            stage.end_background("store-1")
            wait_until(lambda: {call(address) for _ in range(6)} == {b"far hello\n"}, TIMEOUT_S)
    finally:
        stage.api().write("DELETE", "/v1/config/service-resolver/store")
        stage.api().write("DELETE", "/v1/config/service-defaults/shop")
