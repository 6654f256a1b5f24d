"""The requests of the table. Each is what a client, or an operator at the host, would do to see a key's effect."""

import datetime
import http.client
import os
import socket
import ssl
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

from cryptography import x509
from dnslib import QTYPE, DNSRecord

from tests.support.consul.settings.site import QUIET_S, Site
from tests.support.promises import PATIENCE_S, wait_until

Probe = Callable[[Site], Any]
RECURSOR_TIMEOUT_DEFAULT_S = 2


# HTTP


def field(path: str, *steps: str | int) -> Probe:
    """Read a field of a response."""

    def probe(site: Site) -> Any:
        value = site.get(path)
        for step in steps:
            value = (value or {})[step]
        return value

    return probe


def status(method: str, path: str, body: Any = None, **options: Any) -> Probe:
    return lambda site: site.call(method, path, body, **options).status


def listed(path: str, *names: str, key: str = "") -> Probe:
    """Find out which of some names a list or a map has. ``key`` is the field of the name, in a list of objects."""

    def probe(site: Site) -> list[str]:
        found = [row[key] for row in site.get(path)] if key else site.get(path)
        return [name for name in names if name in found]

    return probe


def own_node(*steps: str) -> Probe:
    return lambda site: field(f"catalog/node/{site.running['node_name']}", "Node", *steps)(site)


def rack(site: Site) -> str:
    """Consul 1.7 writes changed metadata to the catalog only at its next full sync, about a minute later."""
    node = site.get("agent/self") if site.is_old else own_node()(site)
    return str(node["Meta"]["rack"])


def zones(site: Site) -> tuple[str | None, str | None]:
    node = own_node()(site)
    return (node.get("Locality") or {}).get("Zone"), node["Meta"].get("zone")


def translation_headers(site: Site) -> set[str | None]:
    """Lictor repeats a stale read from a cache."""
    paths = ["agent/self", "kv/missing", *["catalog/nodes?stale"] * 4]
    return {site.call("GET", path).headers["X-Consul-Translate-Addresses"] for path in paths}


def blocking_query_ends_soon(site: Site) -> bool:
    """Lictor holds a repeated request without running its handler."""
    index = site.call("GET", "kv/kept").headers["X-Consul-Index"]
    try:
        for _ in range(3):
            site.call("GET", f"kv/kept?stale&index={index}", timeout_s=site.window_s)
    except TimeoutError:
        return False
    return True


def is_closed_soon(kind: str, sent: bytes, default_s: float) -> Probe:
    """Send the beginning of a request, and nothing more. The wait outlasts the key's default."""

    def probe(site: Site) -> bool:
        with socket.create_connection(site.address(kind), default_s + site.window_s) as connection:
            connection.sendall(sent)
            try:
                while connection.recv(4096):
                    pass
            except TimeoutError:
                return False
        return True

    return probe


def serves_30_connections(site: Site) -> bool:
    with ExitStack() as connections:
        for _ in range(30):
            connection = http.client.HTTPConnection(*site.address("http"), timeout=PATIENCE_S)
            connections.callback(connection.close)
            try:
                connection.request("GET", "/v1/status/leader")
                if connection.getresponse().status != 200:
                    return False
            except ConnectionError:
                return False
    return True


def rejects_a_burst(method: str) -> Probe:
    return lambda site: any(site.call(method, "kv/kept").status == 429 for _ in range(60))


def leaf_hours(site: Site) -> int:
    leaf = site.get(f"agent/connect/ca/leaf/s{uuid.uuid4().hex}")
    certificate = x509.load_pem_x509_certificate(leaf["CertPEM"].encode())
    return round((certificate.not_valid_after_utc - certificate.not_valid_before_utc) / datetime.timedelta(hours=1))


def registers_a_script(site: Site) -> bool:
    check = {"Name": "script", "Args": ["/bin/true", "api"], "Interval": "1h"}
    is_accepted = site.call("PUT", "agent/check/register", check).status == 200
    site.call("PUT", "agent/check/deregister/script")
    return is_accepted


def restores_an_entry(site: Site) -> list[str]:
    """Return the entries that the file has created since the last such request."""
    names = [row["Name"] for row in site.get("config/service-defaults") or ()]
    for name in names:
        site.call("DELETE", f"config/service-defaults/{name}")
    return names


def invites_a_peer(site: Site) -> bool:
    return site.call("POST", "peering/token", {"PeerName": "b"}).status == 200


def allows_a_call(site: Site) -> bool:
    return bool(site.get("connect/intentions/check?source=web&destination=db")["Allowed"])


# DNS


def lookup(site: Site, name: str, kind: str = "A", timeout_s: float = PATIENCE_S) -> DNSRecord:
    """Ask over UDP, without EDNS."""
    return DNSRecord.parse(DNSRecord.question(name, kind).send(*site.address("dns"), timeout=timeout_s))


def ttl(name: str) -> Probe:
    return lambda site: lookup(site, name).rr[0].ttl


def soa(position: int) -> Probe:
    """Read a number of the SOA record in a negative response."""
    return lambda site: lookup(site, "missing.node.consul").auth[0].rdata.times[position]


def answer_counts(name: str, *kinds: str) -> Probe:
    def probe(site: Site) -> list[int]:
        return [sum(QTYPE[item.rtype] == kind for item in lookup(site, name, kind).rr) for kind in kinds]

    return probe


def truncated(site: Site) -> set[tuple[str, bool]]:
    """Lictor repeats a response from a cache."""
    questions = [("cache", "A"), ("cache", "SRV"), ("consul", "A")] * 2
    return {(name, bool(lookup(site, f"{name}.service.consul", kind).header.tc)) for name, kind in questions}


def resolves(*names: str) -> Probe:
    """Find out for which names the agent itself has an address."""

    def probe(site: Site) -> list[str]:
        return [name for name in names if any(str(item.rdata).startswith("127.") for item in lookup(site, name).rr)]

    return probe


def recursors_used(site: Site) -> set[str]:
    return {str(lookup(site, "www.example").rr[0].rdata) for _ in range(30)}


def recurses_soon(site: Site) -> bool:
    try:
        return bool(lookup(site, "www.example", timeout_s=RECURSOR_TIMEOUT_DEFAULT_S + site.window_s).rr)
    except TimeoutError:
        return False


# Listeners


def _accepts(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), PATIENCE_S).close()
    except ConnectionRefusedError:
        return False
    return True


HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")


def open_hosts(kind: str) -> Probe:
    """Find out at which of the last two `HOSTS` a port is open."""
    return lambda site: [host for host in HOSTS[1:] if _accepts(host, site.running[f"ports.{kind}"])]


def open_ports(*names: str) -> Probe:
    return lambda site: [name for name in names if any(_accepts(host, site.ports[name]) for host in HOSTS)]


def socket_file(read: Callable[[os.stat_result], int]) -> Probe:
    def probe(site: Site) -> int:
        path = site.directory / "http.sock"
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(path))
        return read(path.stat())

    return probe


def _handshake(site: Site, kind: str, client: str, version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3) -> bytes:
    """Return the agent's certificate if it responds to a client with a certificate of that CA, or with none."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = version
    request = b"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\n\r\n"
    if kind == "grpc_tls":
        context.set_alpn_protocols(["h2"])
        request = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
    if client:
        context.load_cert_chain(site.directory / f"client-of-{client}.pem")
    plain = socket.create_connection(site.address(kind), PATIENCE_S)
    with closing(plain), suppress(ssl.SSLError, ConnectionError), context.wrap_socket(plain) as connection:
        certificate = connection.getpeercert(binary_form=True) or b""
        connection.sendall(request)
        return certificate if connection.recv(1) else b""
    return b""


def served_certificate(kind: str) -> Probe:
    """Find out which CA has issued the agent's certificate."""

    def probe(site: Site) -> list[str]:
        served = _handshake(site, kind, "a") or _handshake(site, kind, "b")
        text = ssl.DER_cert_to_PEM_cert(served).strip()
        return [name for name in "ab" if text in (site.directory / f"server-of-{name}.pem").read_text()]

    return probe


def admitted_clients(kind: str) -> Probe:
    return lambda site: [name for name in "ab" if _handshake(site, kind, name)]


def admits_anyone(kind: str) -> Probe:
    return lambda site: bool(_handshake(site, kind, ""))


def admits_tls_1_2(kind: str) -> Probe:
    return lambda site: any(_handshake(site, kind, name, ssl.TLSVersion.TLSv1_2) for name in "ab")


def certificate_names(*names: str) -> Probe:
    def probe(site: Site) -> list[str]:
        if not (served := _handshake(site, "https", "")):
            return []
        extension = x509.load_der_x509_certificate(served).extensions.get_extension_for_class(
            x509.SubjectAlternativeName
        )
        return [name for name in names if name in {str(item.value) for item in extension.value}]

    return probe


# Files


def _logged_request(site: Site) -> str:
    """Make a request that is logged at the level debug, and return a text that its line has."""
    marker = uuid.uuid4().hex
    site.call("GET", f"catalog/service/{marker}")
    return marker


def _holds_within(window_s: float, condition: Callable[[], object]) -> bool:
    deadline = time.monotonic() + window_s
    while not (holds := bool(condition())) and time.monotonic() < deadline:
        time.sleep(0.05)
    return holds


def logs_requests(site: Site) -> bool:
    marker = _logged_request(site)
    return _holds_within(site.window_s, lambda: marker in site.log.read_text())


def logs_json(site: Site) -> bool:
    marker = _logged_request(site)
    lines = wait_until(lambda: [line for line in site.log.read_text().splitlines() if marker in line])
    return bool(lines[0].lstrip().startswith("{"))


def log_directories(site: Site) -> list[str]:
    """Find out in which directories a new line appears."""
    marker = _logged_request(site)

    def found() -> list[str]:
        return [path.parent.name for path in site.directory.glob("logs-*/*") if marker in path.read_text()]

    _holds_within(site.window_s, found)
    return found()


def _log_files(site: Site) -> set[Path]:
    return set(Path(site.running["log_file"]).parent.iterdir())


def rotates(site: Site) -> bool:
    before = _log_files(site)
    return _holds_within(site.window_s, lambda: _logged_request(site) and _log_files(site) != before)


def kept_logs(site: Site) -> int:
    """Log for a while, and count the files besides the current one."""
    _holds_within(QUIET_S, lambda: not _logged_request(site))
    return len(_log_files(site)) - 1


def existing(*names: str) -> Probe:
    return lambda site: [name for name in names if (site.directory / name).exists()]


def written_after_a_change(pattern: str) -> Probe:
    """Write a key, and find out which files then have its name."""

    def probe(site: Site) -> list[str]:
        marker = uuid.uuid4().hex
        site.put(f"kv/watched/{marker}")

        def found() -> list[str]:
            paths = (path for path in site.directory.glob(pattern) if marker in path.read_text())
            return sorted({path.relative_to(site.directory).parts[0] for path in paths})

        _holds_within(site.window_s, found)
        return found()

    return probe


# Other agents


def leaves_when_stopped(site: Site) -> bool:
    """Stop the agent, ask its server about it, and start it again."""

    def has_left() -> bool:
        return not site.others["a"].get("catalog/node/one")

    wait_until(has_left, equals=False, what="the agent's registration")
    site.stop()
    left = _holds_within(site.window_s, has_left)
    site.start()
    return left


def restored_services(site: Site) -> list[str]:
    """Remove the agent's services from the catalog, and find out which of them it may register again."""
    for name in "ab":
        site.put("catalog/deregister", {"Node": "one", "ServiceID": name})

    def found() -> list[str]:
        return sorted(site.get("catalog/node/one")["Services"])

    _holds_within(site.window_s, found)
    _holds_within(QUIET_S, lambda: found() == ["a", "b"])
    return found()


def revokes_soon(kind: str) -> Probe:
    """Use a token at the agent. Then delete it, its role or its policy at the server."""

    def probe(site: Site) -> bool:
        server = site.others["a"]
        name = uuid.uuid4().hex
        policy = server.put("acl/policy", {"Name": name, "Rules": 'key "a" { policy = "read" }'})
        role = server.put("acl/role", {"Name": name, "Policies": [{"Name": name}]})
        token = server.put("acl/token", {"Roles": [{"Name": name}]})
        read = status("GET", "kv/a", token=token["SecretID"])
        wait_until(lambda: read(site), equals=200)
        ids = {"policy": policy["ID"], "role": role["ID"], "token": token["AccessorID"]}
        server.call("DELETE", f"acl/{kind}/{ids[kind]}")
        return _holds_within(site.window_s, lambda: read(site) == 403)

    return probe


def federated(site: Site) -> list[str]:
    """Find out which other datacenters serve a request."""
    return [name for name in site.others if site.call("GET", f"catalog/nodes?dc={name}").status == 200]
