"""A gateway without an agent in front of a small mesh, with real programs as clients."""

import asyncio
import datetime
import ipaddress
import json
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from node.agent.proxy_config.ingress_gateway import ingress_listener
from raftstate.entries import check_entry
from raftstate.entries.checks import read_entry
from raftstate.entries.listener_plan import ListenerCompiler
from raftstate.model.proxy.plan import Plan
from raftstate.model.proxy.sidecar import Endpoint, GatewayListener, ListenerCertificate, ListenerTls, SidecarUpstream
from tests.support.apps.threads import QuietHandler
from tests.support.ports import free_ports
from tests.support.sidecars.agentless import Member, Mesh

PARENTS = [{"Kind": "api-gateway", "Name": "edge"}]
Entries = dict[tuple[str, str], dict[str, Any]]


def to_all(service: str, path: str = "/", **route: Any) -> dict[str, Any]:
    """Return a route that sends requests with the prefix ``path`` to a service."""
    match = {"Path": {"Match": "prefix", "Value": path}}
    return {"Parents": PARENTS, "Rules": [{"Matches": [match], "Services": [{"Name": service}]}], **route}


def certificate_for(*names: str, days: float = 30, age: float = 1) -> ListenerCertificate:
    """Return a self-signed certificate for these hostnames, issued ``age`` days ago and expiring in ``days`` days."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, names[0])])
    now = datetime.datetime.now(datetime.UTC)
    general = [
        x509.IPAddress(ipaddress.ip_address(name)) if name[0].isdigit() else x509.DNSName(name) for name in names
    ]
    made = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=age))
        .not_valid_after(now + datetime.timedelta(days=days))
        .add_extension(x509.SubjectAlternativeName(general), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    return ListenerCertificate(made.public_bytes(Encoding.PEM).decode(), pem)


class Mirror(QuietHandler):
    """An app that echoes each request as JSON."""

    def _answer(self) -> None:
        if "chunked" in self.headers.get("Transfer-Encoding", ""):
            body = b""
            while size := int(self.rfile.readline(), 16):
                body += self.rfile.read(size)
                self.rfile.readline()
            self.rfile.readline()
        else:
            body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        said = {
            "method": self.command,
            "path": self.path,
            "headers": {name.lower(): value for name, value in self.headers.items()},
            "body": len(body),
        }
        self.answer(200, json.dumps(said).encode(), "application/json")

    do_GET = do_POST = do_PUT = do_DELETE = _answer


class EntrySource:
    """Entries and the names of services, as `ListenerCompiler` reads them."""

    def __init__(self, entries: Entries, services: Iterable[str] = ()) -> None:
        self.entries = {key: check_entry(*key, entry) for key, entry in entries.items()}
        self._services = services

    def lookup(self, kind: str, name: str) -> dict[str, Any] | None:
        return self.entries.get((kind, name))

    def listing(self, kind: str) -> list[tuple[str, Any]]:
        return [(name, entry) for (of, name), entry in self.entries.items() if of == kind]

    def services(self) -> Iterable[str]:
        return self._services


def listener_plan(entries: Entries, listener: str = "web", services: Iterable[str] = ()) -> Plan:
    """Return the plan of a listener of the gateway ``edge``."""
    return ListenerCompiler().plan(f"/edge/{listener}", EntrySource(entries, services), "dc1")


def listener_upstream(
    port: int,
    entries: Entries,
    services: dict[str, Endpoint],
    listener: GatewayListener = GatewayListener(),  # noqa: B008 - frozen
    protocol: str = "http",
) -> SidecarUpstream:
    """Return the listener ``web`` of the gateway ``edge``, with these routes to these services."""
    listed = {"Name": "web", "Port": port, "Protocol": protocol}
    all_of_them = {("api-gateway", "edge"): {"Listeners": [listed]}, **entries}
    plan = listener_plan(all_of_them)
    targets = {
        id: (services[target.service],) if target.service in services else () for id, target in plan.targets.items()
    }
    return SidecarUpstream(
        "web", "/edge/web", "127.0.0.1", port, protocol=protocol, plan=plan, targets=targets, listener=listener
    )


class Gateway:
    """The gateway ``edge`` with one listener, ``web``."""

    def __init__(self, member: Member, port: int, *, secure: bool) -> None:
        self.member, self.port, self.secure = member, port, secure
        self.spec = SidecarUpstream("web", "/edge/web", "127.0.0.1", port)

    async def serve(
        self,
        entries: Entries,
        services: dict[str, Member],
        listener: GatewayListener = GatewayListener(),  # noqa: B008 - frozen
        protocol: str = "http",
    ) -> None:
        """Serve these routes to these services."""
        reached = {name: member.endpoint for name, member in services.items()}
        self.spec = listener_upstream(self.port, entries, reached, listener, protocol)
        await self.member.push(upstreams=(self.spec,))

    async def serve_listeners(
        self,
        listeners: Sequence[dict[str, Any]],
        entries: Entries,
        services: dict[str, Member],
        certificates: Mapping[str, Sequence[ListenerCertificate]] = {},
    ) -> None:
        """Serve the ``Listeners`` of an entry on the gateway's port, each with the certificates under its name."""
        entry = {"Listeners": [{"Port": self.port, **one} for one in listeners]}
        upstreams = []
        for one in read_entry("api-gateway", "edge", check_entry("api-gateway", "edge", entry)).listeners:
            plan = listener_plan({("api-gateway", "edge"): entry, **entries}, one.name)
            targets = {
                id: (services[to.service].endpoint,) if to.service in services else ()
                for id, to in plan.targets.items()
            }
            listener = ingress_listener(one, tuple(certificates.get(one.name, ())))
            upstreams.append(
                SidecarUpstream(
                    one.name,
                    plan.service,
                    "127.0.0.1",
                    one.port,
                    one.protocol,
                    plan=plan,
                    targets=targets,
                    listener=listener,
                )
            )
        await self.member.push(upstreams=tuple(upstreams))

    async def curl(self, path: str, *options: str, host: str = "shop.example") -> tuple[int, str, str]:
        """Return the status, HTTP version and body. The status is 0 if there was no response."""
        scheme = "https" if self.secure else "http"
        to = f"{host}:{self.port}:127.0.0.1"
        command = ["curl", "-sk", "--path-as-is", "--max-time", "20", "-w", "\n%{http_code} %{http_version}"]
        process = await asyncio.create_subprocess_exec(
            *command,
            "--resolve",
            to,
            *options,
            f"{scheme}://{host}:{self.port}{path}",
            stdout=asyncio.subprocess.PIPE,
        )
        out, _ = await process.communicate()
        body, _, said = out.decode().rpartition("\n")
        status, version = said.split()
        return int(status), version, body


@asynccontextmanager
async def gateway(mesh: Mesh, *, secure: bool = False, workers: int = 0, **options: Any) -> AsyncIterator[Gateway]:
    """A gateway with no routes yet, running in this process or with the given number of workers."""
    member = await mesh.member("edge", "edge-1", workers=workers, options=options)
    (port,) = free_ports(1)
    yield Gateway(member, port, secure=secure)


def https(*certificates: ListenerCertificate, **tls: Any) -> GatewayListener:
    """Return a listener with these certificates."""
    return GatewayListener(tls=ListenerTls(certificates, **tls))


def stored(certificate: ListenerCertificate, folder: Path) -> ListenerCertificate:
    """Write a certificate to files; return a certificate that refers to their paths."""
    paths = folder / "cert.pem", folder / "key.pem"
    for path, content in zip(paths, (certificate.certificate, certificate.private_key), strict=True):
        fresh = path.with_suffix(".new")
        fresh.write_text(content)
        fresh.rename(path)
    return ListenerCertificate(str(paths[0]), str(paths[1]), from_files=True)
