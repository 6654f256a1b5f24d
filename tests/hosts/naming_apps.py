"""The programs of `test_addressing`: a backend that identifies itself, a DNS server, and a caller."""

import json
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

CALLS = 3
"""For each address of a target, so that a wrong endpoint among right ones is found."""
TIMEOUT_S = 15
RESULT = "result "
HOST, PROXY, SNI = "host", "proxy", "sni"
"""How a call names a host: in its header, also in the URL as for a forward proxy, or in a TLS ClientHello."""


def serve(identity: str, *ports: str) -> None:
    """Reply to each request with the identity, and the address and port at which it arrived."""

    def reply(client: socket.socket) -> None:
        with suppress(OSError), client, client.makefile("rb") as lines:
            body = json.dumps([identity, *client.getsockname()]).encode()
            for line in lines:
                if line == b"\r\n":
                    client.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    def accept(server: socket.socket) -> None:
        while True:
            threading.Thread(target=reply, args=(server.accept()[0],)).start()

    for port in ports:
        threading.Thread(target=accept, args=(socket.create_server(("", int(port)), backlog=256),)).start()
    threading.Event().wait()


def resolve(address: str) -> None:
    """Serve ``hN.…`` as 192.0.2.N, and ``NAME.cname.example`` as a CNAME that was followed to ``address``."""
    from dnslib import CNAME, QTYPE, RR, A, DNSRecord

    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("", 53))
    while True:
        query, client = server.recvfrom(999)
        reply = DNSRecord.parse(query).reply()
        first, second, *_ = f"{reply.q.qname}.".split(".")
        if reply.q.qtype == QTYPE.A and second == "cname":
            target = f"{first}.service.consul"
            reply.add_answer(RR(reply.q.qname, QTYPE.CNAME, rdata=CNAME(target)), RR(target, rdata=A(address)))
        elif reply.q.qtype == QTYPE.A and first[1:].isdigit():
            reply.add_answer(RR(reply.q.qname, rdata=A(f"192.0.2.{first[1:]}")))
        server.sendto(reply.pack(), client)


def _endpoints(host: str, port: int) -> list[tuple[str, int]]:
    """Return all that a name resolves to. Port 0 asks for SRV records."""
    from dnslib import DNSRecord

    if not port:
        records = DNSRecord.parse(DNSRecord.question(host, "SRV").send("127.0.0.1", timeout=TIMEOUT_S)).rr
        return [item for record in records for item in _endpoints(str(record.rdata.target), record.rdata.port)]
    try:
        return [
            (str(item[4][0]), port) for item in socket.getaddrinfo(host, port, socket.AF_INET, socket.SOCK_STREAM)
        ]
    except socket.gaierror:
        return []


def _client_hello(host: str) -> bytes:
    import ssl

    sent = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), sent, server_hostname=host).do_handshake()
    return sent.read()


def _call(host: str, endpoint: tuple[str, int], style: str) -> object:
    from http.client import HTTPConnection, HTTPException

    connection = HTTPConnection(*endpoint, timeout=TIMEOUT_S)
    authority = f"{host}:{endpoint[1]}"
    try:
        if style == SNI:  # the backend ignores the lines before a request's end
            connection.send(_client_hello(host) + b"\n")
        connection.request("GET", f"http://{authority}/" if style == PROXY else "/", headers={"Host": authority})
        response = connection.getresponse()
        return json.load(response) if response.status == 200 else None
    except OSError, HTTPException:
        return None
    finally:
        connection.close()


def call() -> None:
    """Read lists of hosts, ports, requested hosts and styles, and print the replies of each. A failure is null."""

    def replies(target: tuple[str, int, str, str]) -> list[object]:
        host, port, requested, style = target
        return [_call(requested or host, endpoint, style) for endpoint in _endpoints(host, port) * CALLS] or [None]

    with ThreadPoolExecutor(16) as pool:
        for line in sys.stdin:
            print(RESULT + json.dumps(list(pool.map(replies, json.loads(line)))), flush=True)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
