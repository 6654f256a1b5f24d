"""HAProxy for :mod:`benchmarks.proxy.data_plane`: one thread, TLS 1.3 with a certificate on both sides, no
resumption."""

import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.support.trust.certs import TestCA

COMMON = """
global
    nbthread 1
    maxconn 9000
    ssl-default-bind-options ssl-min-ver TLSv1.3 no-tls-tickets
    ssl-default-server-options ssl-min-ver TLSv1.3 no-tls-tickets
defaults
    mode {mode}
    timeout connect 5s
    timeout client 60s
    timeout server 60s
    default-server pool-purge-delay 10m
"""
RULE = "http-request deny unless { ssl_c_s_dn(cn) web } { method GET POST } { path_beg / }"


def start(
    directory: Path, ca: TestCA, app_port: int, ports: Sequence[int], name: str, protocol: str, *, tls: bool
) -> list[subprocess.Popen[bytes]]:
    """Start a pair. ``ports``: the inbound proxy's, and the one that the caller's app connects to."""
    public, upstream = ports
    (directory / "ca.pem").write_text(ca.root_pem)
    for service in ("web", "backend"):
        leaf = ca.leaf(service, f"{service}-1")
        (directory / f"{service}.pem").write_text(leaf.cert_pem + leaf.private_key_pem)
    common = COMMON.format(mode="tcp" if protocol == "tcp" else "http\n    http-reuse always")
    rule = "" if protocol == "tcp" else RULE
    plain, secure = ("proto h2", "alpn h2") if protocol == "http2" else ("", "")
    verify = f"ca-file {directory}/ca.pem verify required {secure}"
    offers = f"ssl crt {directory}/backend.pem {verify}" if tls else ""
    shows = f"ssl crt {directory}/web.pem {verify} no-ssl-reuse" if tls else ""
    called = f"""{common}
listen in
    bind 127.0.0.1:{public} {offers}
    {rule}
    server app 127.0.0.1:{app_port} {plain}
"""
    caller = f"""{common}
listen out
    bind 127.0.0.1:{upstream} {plain}
    server peer 127.0.0.1:{public} {shows}
"""
    processes = []
    for side, text in (("server", called), ("client", caller)):
        path = directory / f"{name}-{side}.cfg"
        path.write_text(text)
        processes.append(subprocess.Popen(["haproxy", "-f", str(path), "-db"]))
    return processes
