"""gRPC through a real cluster: config entry changes and revoked methods apply at sidecars immediately."""

import json
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator

import grpc
import pytest

from cli.commands.connect.envoy import find_binary
from cli.errors import UserFacingError
from cli.terminal.input.hcl_entry import hcl_to_dict
from tests.support.apps.grpc_echo import BOTH, UNARY, grpc_echo_in_thread
from tests.support.envoy.sidecars import ENVOY, LICTOR, envoy_admin, stand, tls_of, upstream
from tests.support.nodes.processes import Mesh
from tests.support.promises import Since, wait_until

pytestmark = pytest.mark.slow

IN_FORCE_S = 1.0
"""How soon after it was acknowledged a write must be in force everywhere."""
DEFAULTS = 'Kind = "service-defaults"\nName = "grpc-echo"\nProtocol = "grpc"\n'
RESOLVER = """
Kind = "service-resolver"
Name = "grpc-echo"
Subsets = {
  one = { Filter = "Service.ID == \\"grpc-echo-1-sidecar-proxy\\"" }
  two = { Filter = "Service.ID == \\"grpc-echo-2-sidecar-proxy\\"" }
}
"""


def splitter(one: int) -> str:
    splits = f'{{ Weight = {one}, ServiceSubset = "one" }}, {{ Weight = {100 - one}, ServiceSubset = "two" }}'
    return f'Kind = "service-splitter"\nName = "grpc-echo"\nSplits = [{splits}]\n'


class Caller:
    """Calls all the time, on one connection; ``calls`` are (when it began, who answered)."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.calls: list[tuple[float, bytes]] = []
        self.failures: list[grpc.RpcError] = []
        self._unary = channel.unary_unary(UNARY)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._stop.wait(0.002):
            began = time.monotonic()
            try:
                self.calls.append((began, self._unary(b"", timeout=10)))
            except grpc.RpcError as error:
                self.failures.append(error)

    def latest(self, name: bytes, since: float) -> float:
        """Return how long after ``since`` the last call began that ``name`` answered."""
        return max((began - since for began, who in self.calls if who == name), default=0.0)

    def stop(self) -> None:
        self._stop.set()
        self._thread.join()


def allow(lictor: Mesh, *methods: str) -> None:
    permissions = [{"Action": "allow", "HTTP": {"PathExact": method}} for method in methods]
    pair = {"source": "grpc-client", "destination": "grpc-echo"}
    lictor.api().put("/v1/connect/intentions/exact", {"Permissions": permissions}, pair)


def write(lictor: Mesh, entry: str) -> None:
    """Write an entry with the command."""
    (lictor.directory / "entry.hcl").write_text(entry)
    assert "Config entry written" in lictor.lictor("config", "write", "entry.hcl", host=0, quiet=True).stdout


@pytest.fixture
def one() -> Iterator[int]:
    """The port of an app that answers "one" and the request."""
    with grpc_echo_in_thread("one") as port:
        yield port


@pytest.fixture
def two() -> Iterator[int]:
    """The port of an app that answers "two" and the request."""
    with grpc_echo_in_thread("two") as port:
        yield port


@pytest.fixture
def channel(lictor: Mesh, one: int, two: int) -> Iterator[grpc.Channel]:
    """Two instances on two hosts, and a connection to the caller's sidecar."""
    for number, port in enumerate((one, two), 1):
        lictor.stand("grpc-echo", f"grpc-echo-{number}", port=port, host=number - 1, protocol="grpc")
    allow(lictor, UNARY, BOTH)
    write(lictor, DEFAULTS)
    write(lictor, RESOLVER)
    write(lictor, splitter(100))
    lictor.stand("grpc-client", "grpc-client-1", upstreams="backend=grpc-echo")
    with grpc.insecure_channel(lictor.upstream("grpc-client-1")) as made:
        yield made


def test_a_splitter_change_and_a_revoked_method_apply_immediately(lictor: Mesh, channel: grpc.Channel) -> None:
    caller = Caller(channel)
    try:
        wait_until(lambda: len(caller.calls) > 20, explain=lambda: caller.failures[:3])
        assert {who for _, who in caller.calls} == {b"one"}
        delays = []
        for share, old in ((0, b"one"), (100, b"two"), (0, b"one"), (100, b"two"), (0, b"one"), (100, b"two")):
            lictor.api().put("/v1/config", json.dumps(hcl_to_dict(splitter(share))).encode())
            acknowledged = Since()
            done = acknowledged.at + IN_FORCE_S
            wait_until(lambda done=done: bool(caller.calls) and caller.calls[-1][0] > done)
            latest = acknowledged.at + caller.latest(old, acknowledged.at)
            delays.append(acknowledged.took(IN_FORCE_S, "the split", at=latest))
        assert caller.failures == [], "no change cost a call"
    finally:
        caller.stop()
    requests = threading.Semaphore(1)
    ended = threading.Event()

    def keep_asking() -> Iterator[bytes]:
        while not ended.is_set():
            requests.acquire(timeout=0.01)
            yield b""

    both = channel.stream_stream(BOTH)(keep_asking())
    assert next(both) == b"one"
    allow(lictor, UNARY)
    acknowledged = Since()
    with pytest.raises(grpc.RpcError):
        deque(both, maxlen=0)  # whatever it still says, until its end
    withdrawn = acknowledged.took(IN_FORCE_S, "the withdrawal")
    ended.set()
    with pytest.raises(grpc.RpcError) as refused:
        next(channel.stream_stream(BOTH)(iter([b""])))
    assert refused.value.code() is grpc.StatusCode.PERMISSION_DENIED
    assert channel.unary_unary(UNARY)(b"", timeout=10) == b"one"
    print(f"split in force after {[round(one, 3) for one in delays]} s, method withdrawn after {withdrawn:.3f} s")


@pytest.mark.parametrize(("caller", "instance"), [(LICTOR, ENVOY), (ENVOY, LICTOR)])
def test_grpc_passes_between_lictors_sidecar_and_envoy(lictor: Mesh, one: int, caller: str, instance: str) -> None:
    try:
        find_binary("")
    except UserFacingError as error:
        pytest.skip(str(error))
    source, destination = f"from-{caller}", f"to-{instance}"
    lictor.api().put("/v1/config", {"Kind": "service-defaults", "Name": destination, "Protocol": "grpc"})
    permissions = [{"Action": "allow", "HTTP": {"PathExact": method}} for method in (UNARY, BOTH)]
    pair = {"source": source, "destination": destination}
    lictor.api().put("/v1/connect/intentions/exact", {"Permissions": permissions}, pair)
    stand(lictor, instance, destination, one, host=1)
    stand(lictor, caller, source, 0, "-upstreams", destination)
    with grpc.insecure_channel(upstream(lictor, f"{source}-1", destination)) as channel:
        unary = channel.unary_unary(UNARY)

        def answered() -> bool:
            try:
                return bool(unary(b"", timeout=10) == b"one")
            except grpc.RpcError:
                return False

        wait_until(answered)
        large = b"x" * 100_000
        assert [answer.result(20) for answer in [unary.future(large) for _ in range(50)]] == [b"one" + large] * 50
        assert list(channel.stream_stream(BOTH)(iter([b"1", b"2"]), timeout=20)) == [b"one1", b"one2"]
        with pytest.raises(grpc.RpcError) as refused:
            channel.unary_unary("/test.Echo/Other")(b"", timeout=20)
        assert refused.value.code() is grpc.StatusCode.PERMISSION_DENIED
    if instance == ENVOY:
        assert agreed_protocol(lictor, source, f"{destination}-2") == "h2"
        stats = envoy_admin(lictor, f"{destination}-2", "stats?filter=^http.inbound.*downstream_cx_http")
        assert sum(int(one.split()[0]) for one in stats.split("downstream_cx_http2_total: ")[1:]) >= 1
    else:
        assert agreed_protocol(lictor, source, f"{destination}-2") == "h2"
        stats = envoy_admin(lictor, f"{source}-1", f"stats?filter=upstream.{destination}.upstream_cx_http")
        assert int(stats.partition("upstream_cx_http2_total: ")[2].split()[0]) >= 1
    http1 = [line for line in stats.splitlines() if "http1_total" in line]
    assert http1
    assert all(line.endswith(": 0") for line in http1), "HTTP/2 alone was spoken"


def agreed_protocol(lictor: Mesh, source: str, instance: str) -> str | None:
    """Return what an instance's sidecar agrees on with a caller that offers HTTP/2 before HTTP/1.1."""
    tls = tls_of(lictor, source)
    tls.set_alpn_protocols(["h2", "http/1.1"])
    port = lictor.api(1).get(f"/v1/agent/service/{instance}-sidecar-proxy").json()["Port"]
    with socket.create_connection(("127.0.0.1", port), 10) as raw, tls.wrap_socket(raw) as stream:
        return stream.selected_alpn_protocol()
