"""The command's side of the mirror: it gives the leader the credentials, and prints its reports."""

import time

import msgspec

from cli.errors import CliError, UserFacingError
from cli.terminal.output import note, one_line
from node.backend.protocol.migration_rpcs import MigrationAccess, MigrationStatus, Part
from node.errors import PkiError
from node.migration.clusters import Consul, Lictor
from node.migration.mirror.rounds import PAUSE_S, describe
from node.security.tls.pem_files import KeyPair, read_key_pair
from raftstate.state.commands import DelegateMigration

KEY_NOTICE = (
    "Linking the two sides reads the private key of Consul's CA from a snapshot, to cross-sign Lictor's root. "
    "Lictor's leader does so again if Consul's root changes. The key is used in memory only, and is never stored."
)
_NEXT_STEP = "Next step: lictor migrate host, on each host"


def mirror_until_end(consul: Consul, lictor: Lictor) -> None:
    """Start the mirror, and print its state until the migration has ended. Raises UserFacingError."""
    delegate(consul, lictor)
    note(f"Lictor's leader runs the mirror, so you can stop this command with Ctrl-C. {_NEXT_STEP}")
    _follow(lictor)


def delegate(consul: Consul, lictor: Lictor) -> None:
    """Give the leader the credentials with which it runs the mirror. Raises UserFacingError."""
    lictor.write(DelegateMigration(), msgspec.json.encode(_access(consul, lictor, lictor.status())).decode())


def _access(consul: Consul, lictor: Lictor, status: MigrationStatus) -> MigrationAccess:
    source = consul.servers[0]
    try:
        pair = read_key_pair(source.tls.cert_file, source.tls.key_file) if source.tls.cert_file else KeyPair(b"", b"")
    except PkiError as error:
        raise CliError(str(error)) from None
    token = lictor.api.token
    if status.acl_default_policy and not token:  # the leader's default token may not be this agent's
        token = lictor.api.acl.own_token().fetch()["SecretID"]
    certificate = pair.certificate.decode(errors="replace")
    return MigrationAccess(consul.for_agents(), source.token, certificate, pair.key.decode(errors="replace"), token)


def _follow(lictor: Lictor) -> None:
    printed: list[str] = []
    while True:
        try:
            status = lictor.status()
        except UserFacingError as error:
            lines = [f"cannot read the mirror's state: {one_line(error)}"]
        else:
            if status.migration is None:
                return
            lines = [describe(status.report(part)) for part in Part]
        for line in lines:
            if line not in printed:
                _print(line)
        printed = lines
        time.sleep(PAUSE_S)


def _print(line: str) -> None:
    note(f"{time.strftime('%H:%M:%S')} {line}")
