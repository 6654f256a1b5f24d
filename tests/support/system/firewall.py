"""A firewall for tests, in a network namespace that contains only the test's own processes."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.plugins.isolation import NAMESPACE, new_namespace
from tests.support.system.hosts import require_hosts


class Firewall:
    """Drops packets in the namespace of the thread that creates it."""

    def __init__(self) -> None:
        self._namespace = NAMESPACE.readlink()

    @contextmanager
    def blocking(self, port: int, protocol: str = "tcp") -> Iterator[None]:
        """Silently drop all packets of one protocol to a port."""
        chain = f"chain input {{ type filter hook input priority 0; {protocol} dport {port} drop; }}"
        self._nft(f"table inet test {{\n{chain}\n}}")
        try:
            yield
        finally:
            self._nft("delete table inet test")

    def _nft(self, rules: str) -> None:
        assert NAMESPACE.readlink() == self._namespace, "rules must not be applied outside the test's namespace"
        subprocess.run(["nft", "-f", "-"], input=rules + "\n", text=True, check=True)


@contextmanager
def private_network() -> Iterator[Firewall]:
    """Move this thread, and the threads and processes that it starts, into a new namespace with only loopback."""
    require_hosts()
    with new_namespace():
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        yield Firewall()
