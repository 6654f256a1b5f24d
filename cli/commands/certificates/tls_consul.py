"""``consul tls``: creates the HTTPS certificates that Consul configuration files refer to.

These commands exist only when run as ``consul``; ``lictor tls`` creates node certificates.
"""

import itertools
from pathlib import Path

from cli.errors import CliError, UsageError
from cli.terminal.flags import Args, Commands, Flag, whole_number
from cli.terminal.output import echo
from node.host.paths import exists
from raftstate.clock import utc_now
lazy from cli.terminal.output_files import write_output, write_secret
lazy from node.host.x509 import key_pem
lazy from node.security.tls.certificates import certificate_pem, generate_ca, issue_named_cert

CA_DAYS = 1825
CERT_DAYS = 365

_DOMAIN = Flag("domain", "DNS domain (default consul)", "DOMAIN")

commands = Commands()


def _require_absent(*paths: Path) -> None:
    if existing := next((path for path in paths if exists(path)), None):
        raise CliError(f"{existing} exists: remove it, or work in another directory")


@commands.add(
    "tls ca create",
    _DOMAIN,
    Flag("days", f"how long it is valid (default {CA_DAYS})", "N", whole_number),
    Flag("common-name", "the CA's common name", "NAME"),
    example="-domain consul",
)
def create_ca(args: Args) -> None:
    """Create a CA in the current directory."""
    domain = args.text("domain", "consul")
    cert = Path(f"{domain}-agent-ca.pem")
    key = Path(f"{domain}-agent-ca-key.pem")
    _require_absent(cert, key)
    certificate, private_key = generate_ca(
        utc_now(), args.text("common-name", "Consul Agent CA"), args.number("days", CA_DAYS)
    )
    write_secret(key, key_pem(private_key))
    write_output(cert, [certificate_pem(certificate)], mode=0o644)
    echo(f"==> Saved {cert}")
    echo(f"==> Saved {key}")


@commands.add(
    "tls cert create",
    Flag("server", "create a server certificate", switch=True),
    Flag("client", "create a client agent certificate", switch=True),
    Flag("cli", "create a CLI certificate", switch=True),
    Flag("dc", "the datacenter (default dc1)", "DC"),
    _DOMAIN,
    Flag("node", "with -server: a node name to add to the certificate", "NODE"),
    Flag("days", f"how long it is valid (default {CERT_DAYS})", "N", whole_number),
    Flag("ca", "CA certificate (default #DOMAIN#-agent-ca.pem)", "FILE"),
    Flag("key", "CA private key (default #DOMAIN#-agent-ca-key.pem)", "FILE"),
    Flag("additional-dnsname", "additional DNS name; may be repeated", "NAME", many=True),
    Flag("additional-ipaddress", "additional IP address; may be repeated", "ADDRESS", many=True),
    example="-server -dc dc1",
)
def create_cert(args: Args) -> None:
    """Create a certificate in the current directory.

    Lictor nodes get their certificates for node-to-node traffic when they join.
    """
    roles = [role for role in ("server", "client", "cli") if args.boolean(role)]
    if len(roles) != 1:
        raise UsageError("consul tls cert create: give one of -server, -client and -cli")
    role = roles[0]
    domain = args.text("domain", "consul")
    dc = args.text("dc", "dc1")
    if args.given("node") and role != "server":
        raise UsageError("consul tls cert create: -node needs -server")
    ca, ca_key = (
        Path(args.text(flag, f"#DOMAIN#-agent-ca{suffix}.pem").replace("#DOMAIN#", domain))
        for flag, suffix in (("ca", ""), ("key", "-key"))
    )
    name = f"{role}.{dc}.{domain}"
    default_names = [name, "localhost", *(["127.0.0.1"] if role != "cli" else [])]
    names = [*([f"{args.text('node')}.{name}"] if args.given("node") else []), *default_names]
    names += [*args.texts("additional-dnsname"), *args.texts("additional-ipaddress")]
    for number in itertools.count():
        cert, key = _paths(f"{dc}-{role}-{domain}-{number}")
        if not exists(cert) and not exists(key):
            break
    certificate, private_key = issue_named_cert(ca, ca_key, name, names, args.number("days", CERT_DAYS))
    echo(f"==> Using {ca} and {ca_key}")
    write_secret(key, private_key)
    write_output(cert, [certificate], mode=0o644)
    echo(f"==> Saved {cert}")
    echo(f"==> Saved {key}")


def _paths(stem: str) -> tuple[Path, Path]:
    return Path(f"{stem}.pem"), Path(f"{stem}-key.pem")
