"""``lictor tls``: node certificates for a cluster on several hosts. ``lictor cluster up`` does not need it."""

import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from cli.api.client import API_FLAGS, READ_FLAGS, Api
from cli.commands.certificates.leaked_root import POLL_S, WAIT_FLAG, WAIT_S
from cli.errors import CliError, NotEnforced, UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag
from cli.terminal.output import echo, name_list, one_line, print_json
from cli.terminal.progress import Progress
from node.config.toml_text import parse_toml
from node.host.paths import exists
from node.waiting import polls
lazy from node.config.settings import CLIENT
lazy from node.host.files import write_public
lazy from node.security.tls.certificates import (
    create_cluster_key,
    create_csr,
    create_node_ca,
    issue_https_cert,
    issue_node_cert,
    require_node,
    write_pair,
)
lazy from node.security.tls.contexts import TlsFiles

DEFAULT_DIR = "tls"
_STEPS = {"trust": "Distributing the new CA", "retire": "Issuing certificates", "": "Dropping the old CA"}
_STARTED = "Rotation started. Every live node gets a certificate from the new CA without a restart."

_DIR = Flag("dir", f"certificate directory (default ./{DEFAULT_DIR})", "DIR")

commands = Commands()


@commands.add("tls ca create", _DIR, example="-dir tls")
def create_ca(args: Args) -> None:
    """Create the node CA and the cluster key."""
    directory = Path(args.text("dir", DEFAULT_DIR))
    files = create_node_ca(directory)
    cluster_key = create_cluster_key(directory)
    echo(f"Created {files.ca} and {files.ca_key} (secret; a server that has it issues and renews certificates)")
    echo(f"Created {cluster_key} (servers only: it encrypts the mesh CA's private key)")


@commands.add(
    "tls ca rotate",
    Flag("leaked", "stop trusting the old CA as soon as possible, and lock out nodes that are down", switch=True),
    WAIT_FLAG,
    *API_FLAGS,
    example="-http-addr 127.0.0.1:8500",
)
def rotate_ca(args: Args) -> None:
    """Rotate the node CA of a running cluster, without restarts.

    With -leaked, it waits until no live node trusts the old CA. Repeat the command to resume that wait.
    """
    is_leaked = args.boolean("leaked")
    if args.given(WAIT_FLAG.name) and not is_leaked:
        raise UsageError(f"lictor tls ca rotate: -{WAIT_FLAG.name} requires -leaked")
    wait_s = args.seconds(WAIT_FLAG.name, WAIT_S) if is_leaked else 0.0
    api = Api.of(args)
    if api.ca.rotate_node_ca(is_leaked=is_leaked).get("IsResumed"):
        echo("The leaked CA is already being replaced, so no other rotation was started.")
        echo("If the new CA may have leaked too, run this command again after it has succeeded.")
    elif is_leaked:
        echo(_STARTED)
        echo("The old CA is dropped right after that. A node that is down now must join again.")
    else:
        echo(_STARTED)
        echo("A node that is down now gets one when it returns, as long as the old CA is trusted.")
    if wait_s:
        _wait_until_dropped(api, wait_s)
        echo("Take a new backup: servers that are rebuilt from an older one get the old CA.")
        return
    echo("To follow its progress: lictor tls ca status")
    echo("Take a new backup once it has reached step 2: servers that are rebuilt from an older one get the old CA.")


def _wait_until_dropped(api: Api, wait_s: float) -> None:
    """The leader does the work, so an election only delays it. Raises NotEnforced."""
    from node.backend.protocol.operator_rpcs import awaited_by

    reader = api.copy_with(wait_s=0.0)
    cause = ""
    down: list[str] = []
    with Progress("Waiting for the nodes") as progress:
        for _ in polls(wait_s, POLL_S):
            try:
                status = reader.ca.node_ca().fetch()
            except UserFacingError as error:
                cause = f"the leader ({error})"
                down = []
                continue
            if status.get("IsSettled"):
                echo("No live node trusts the old CA any longer.")
                return
            down = status.get("DownServers", [])
            cause = name_list(awaited_by(status)) or "the nodes"
            progress.step = one_line(f"{_STEPS[status['Step']]}; waiting for {cause}")
    lines = [
        f"the leaked CA is still trusted. The leader goes on, and waits for {cause}",
        *(f"{name} is down. Start it, or run: lictor expel {shlex.quote(name)}" for name in down),
        "Replace no other key until this command has succeeded. To wait again, repeat it.",
    ]
    raise NotEnforced("\n".join(map(one_line, lines)))


@commands.add("tls ca status", *READ_FLAGS, example="-json")
def ca_status(args: Args) -> None:
    """Show the progress of a node CA rotation, and which nodes it is waiting for."""
    status = Api.of(args).ca.node_ca().fetch()
    if args.boolean("json"):
        print_json(status)
    elif not status["Step"]:
        echo("One CA signs the nodes' certificates. No rotation is in progress.")
        if names := status.get("Unconfirmed"):
            echo(f"These nodes have not confirmed which CAs they trust: {one_line(name_list(names))}")
        if until := status["OldTrustedUntil"]:
            echo(f"It was rotated automatically. Nodes trust the old CA until {until}.")
            echo("HTTPS clients need the current ca.pem a week before the old CA expires, which may be sooner.")
    else:
        step = (
            "1 of 2: distributing the new CA certificate to all nodes"
            if status["Step"] == "trust"
            else "2 of 2: issuing certificates from the new CA"
        )
        echo(f"A rotation is in progress, step {step}.")
        if status["WaitsFor"]:
            echo(f"Waiting for: {', '.join(status['WaitsFor'])}")
        elif until := status["OldTrustedUntil"]:
            echo(f"Every live node has its new certificate. The old CA stays trusted until {until}, so that nodes")
            echo("that are down can come back.")


def create_https_cert(args: Args) -> None:
    """Issue the certificate for a node's HTTPS API."""
    directory = Path(args.text("dir", DEFAULT_DIR))
    node = args.text("node")
    names = (*args.texts("additional-dnsname"), *args.texts("additional-ipaddress"))
    if exists(TlsFiles(directory).ca_key):
        cert, key = issue_https_cert(directory, node, names)
    else:
        cert, key = _request_https_cert(args, directory, node, names)
    echo(f"Created {cert} and {key}: copy them to the node, and set https_cert_file and https_key_file")
    echo(f"Clients need {directory / 'ca.pem'}: CONSUL_CACERT, or -ca-file")


def _request_https_cert(args: Args, directory: Path, node: str, names: Sequence[str]) -> tuple[Path, Path]:
    """Have the servers sign the certificate, since they all have the CA's key."""
    require_node(node, CLIENT)
    files = TlsFiles(directory)
    key, csr = create_csr(node)
    try:
        signed = Api.of(args).ca.sign_https_certificate(csr, [node, *names])
    except UserFacingError as error:
        raise CliError(f"{files.ca_key} is missing, and the servers did not sign the certificate: {error}") from None
    if not exists(files.ca):
        write_public(files.ca, signed["CA"].encode())
    return write_pair(files, f"{node}-https", key, signed["Certificate"].encode())


@commands.add(
    "tls cert create",
    Flag("node", "the node's name, as in cluster.toml", "NODE", required=True),
    Flag("role", "server or client (default client)", "ROLE"),
    Flag("https", "create a certificate for the node's HTTPS API instead", switch=True),
    Flag("additional-dnsname", "with -https: an additional DNS name", "NAME", many=True),
    Flag("additional-ipaddress", "with -https: an additional IP address", "ADDRESS", many=True),
    Flag("server", "the same as -role server", switch=True),
    Flag("client", "the same as -role client", switch=True),
    Flag("dc", "the datacenter (default: that of cluster.toml next to -dir or in this directory, else dc1)", "DC"),
    _DIR,
    *(flag for flag in API_FLAGS if flag.name != "datacenter"),  # which would be mistaken for -dc
    example="-node web-17 -role client",
)
def create_cert(args: Args) -> None:
    """Create a node's key and certificate.

    With -https, the servers sign it if -dir does not have the CA's key.
    """
    if args.boolean("https"):
        if given_flags := [name for name in ("role", "server", "client", "dc") if args.given(name)]:
            raise UsageError(f"lictor tls cert create: -{given_flags[0]} cannot be used with -https")
        create_https_cert(args)
        return
    if args.given("additional-dnsname") or args.given("additional-ipaddress"):
        raise UsageError("lictor tls cert create: additional names are only for HTTPS certificates: add -https")
    role = args.text("role")
    if args.boolean("server") or args.boolean("client"):
        given_flags = [word for word in ("server", "client") if args.boolean(word)]
        if len(given_flags) > 1 or (role and role != given_flags[0]):
            raise UsageError("lictor tls cert create: the role is given twice; give one of -server, -client, -role")
        role = given_flags[0]
    directory = Path(args.text("dir", DEFAULT_DIR))
    datacenter, source = (args.text("dc", "dc1"), "-dc") if args.given("dc") else _default_datacenter(directory)
    cert, key = issue_node_cert(directory, args.text("node"), role or "client", datacenter)
    echo(f"Created {cert} and {key}: copy them, with ca.pem, into the node's tls_dir")
    echo(f"The certificate is only valid in datacenter {datacenter} (from {source})")


def _default_datacenter(directory: Path) -> tuple[str, str]:
    """Return the datacenter and where it comes from. The file may be incomplete, so only this key is read."""
    for path in (directory.absolute().parent / "cluster.toml", Path("cluster.toml")):
        with suppress(OSError, ValueError, KeyError, AttributeError):
            datacenter = parse_toml(path.read_text())["cluster"].get("datacenter", "dc1")
            if isinstance(datacenter, str):
                return datacenter, str(path)
    return "dc1", "the default; use -dc for another"
