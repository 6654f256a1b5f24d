"""The cost of post-quantum key exchange: CPU time and bytes of one mTLS handshake between two sidecars.

    /opt/lictor/bin/python3 -m benchmarks.proxy.key_exchange [--handshakes 10] [--rounds 200]

Both ends use the proxy's TLS contexts, in one process and without sockets. The figures are medians of interleaved
rounds. Needs OpenSSL 3.5 or later, as in the packages.
"""

import argparse
import ssl
import statistics
import time
from contextlib import suppress

from benchmarks.support import results
from proxy.identity.contexts import build_material
from tests.support.trust.certs import TestCA

KEY_SHARES = {"X25519": bytes.fromhex("00330024001d"), "X25519MLKEM768": bytes.fromhex("0033046411ec")}
"""How a ServerHello's key_share extension starts for each group: its type, its length and the group's number."""


class Pair:
    """A client and a server. One that is not post-quantum supports only X25519."""

    def __init__(self, *, post_quantum_client: bool, post_quantum_server: bool) -> None:
        ca = TestCA()
        self._client = build_material(ca.leaf("web", "web-1"), [ca.root_pem]).client_for(mux=True, http2=False)
        self._server = build_material(ca.leaf("api", "api-1"), [ca.root_pem]).server.current()
        if not post_quantum_client:
            self._client.set_ecdh_curve("X25519")
        if not post_quantum_server:
            self._server.set_ecdh_curve("X25519")

    def handshake(self) -> list[bytes]:
        """Return the four flights of a full handshake. Fails if it needs another round trip."""
        to_server = ssl.MemoryBIO()
        to_client = ssl.MemoryBIO()
        client = self._client.wrap_bio(to_client, to_server)
        server = self._server.wrap_bio(to_server, to_client, server_side=True)
        flights = []
        for end, output in [(client, to_server), (server, to_client)] * 2:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
            flights.append(output.read())
            output.write(flights[-1])
        assert server.getpeercert(binary_form=True)
        return flights

    def cpu_us(self, handshakes: int) -> float:
        """Return the CPU time of both ends for one handshake."""
        started_s = time.process_time()
        for _ in range(handshakes):
            self.handshake()
        return (time.process_time() - started_s) / handshakes * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--handshakes", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=200)
    results.add_option(parser)
    options = parser.parse_args()
    if ssl.OPENSSL_VERSION_INFO < (3, 5):
        parser.error(f"{ssl.OPENSSL_VERSION} has no post-quantum key exchange: use a package's bin/python3")
    pairs = {
        "Neither end": Pair(post_quantum_client=False, post_quantum_server=False),
        "Only the client": Pair(post_quantum_client=True, post_quantum_server=False),
        "Both ends": Pair(post_quantum_client=True, post_quantum_server=True),
    }
    rounds = [{name: pair.cpu_us(options.handshakes) for name, pair in pairs.items()} for _ in range(options.rounds)]
    print(f"{ssl.OPENSSL_VERSION}\n")
    print("| Supported by | Key exchange | CPU of both ends | Bytes from the client | Bytes from the server |")
    print("|---|---|---|---|---|")
    figures: results.Figures = {}
    for name, pair in pairs.items():
        hello, reply, finished, ticket = pair.handshake()
        (group,) = (group for group, key_share in KEY_SHARES.items() if key_share in reply)
        cpu_us = statistics.median(costs[name] for costs in rounds)
        print(f"| {name} | {group} | {cpu_us:,.0f} µs | {len(hello + finished):,} | {len(reply + ticket):,} |")
        sizes = {"client bytes": len(hello + finished), "server bytes": len(reply + ticket)}
        figures[f"{name}: {group}"] = {"CPU µs": cpu_us, **sizes}
    results.save(options.result, figures)


if __name__ == "__main__":
    main()
