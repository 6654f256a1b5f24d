"""Runs the manual's procedure for a leaked server, and then tries each secret from that server's disk."""

import shutil
import socket
import socketserver
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import pytest

from cli.errors import UserFacingError
from node.security.ca.key_ring import KeyRing, SealError
from node.security.ca.sealing import unseal
from node.security.ca.signing import Signer
from node.security.tls.certificates import issue_node_cert
from node.security.tls.contexts import ALPN_RPC, TlsFiles, client_context
from node.security.tls.join_tokens import JoinToken, create_token
from node.security.tls.node_ca import NodeCa
from node.server.backend.token_secrets import TokenSecrets
from raftstate.model.rows.acl import MANAGEMENT_ID
from raftstate.model.rows.cluster_keys import NODE_CA_KEY
from raftstate.replica.stored_state import read_stored_state
from raftstate.state.certificate_authority import active_root, trust_domain_of
from raftstate.state.store import Store
from raftstate.storage.disk import RealDisk
from tests.support.apps.threads import serving
from tests.support.nodes.set_up_hosts import SetUpHost, follow, set_up_hosts
from tests.support.nodes.setup_calls import Echo, call, echoes, is_allowed
from tests.support.ports import free_ports
from tests.support.promises import wait_until
from tests.support.trust.forgery import Forger

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TITLE = "A server, the cluster key or the recovery file has leaked"


def copy_disk(server: SetUpHost, directory: Path) -> tuple[Store, KeyRing]:
    """Return the state and the cluster key on a stopped server's disk."""
    (raft,) = (path for path in server.directory.rglob("raft") if path.is_dir())
    shutil.copytree(raft, directory)
    store = read_stored_state(RealDisk(), str(directory)).machine.store
    return store, KeyRing((server.directory / "tls/cluster.key").read_bytes())


def node_ca_of(store: Store, ring: KeyRing) -> NodeCa:
    return NodeCa.unsealed(store.kv.rows[NODE_CA_KEY].value or b"", ring)


def signer_of(store: Store, ring: KeyRing) -> Signer:
    root = active_root(store)
    assert root is not None
    return Signer.load(root, unseal(store.sealed_keys.rows[root.id], ring, root.id))


def forged_server(ca: NodeCa, directory: Path) -> ssl.SSLContext:
    """Return the TLS settings of a server whose certificate the leaked node CA has signed."""
    directory.mkdir()
    files = TlsFiles(directory)
    files.ca.write_text(ca.trusted[0])
    files.ca_key.touch(0o600)
    files.ca_key.write_text(ca.key)
    issue_node_cert(directory, "intruder", "server", "dc1")
    context = client_context(files, "intruder", ALPN_RPC)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def connect(context: ssl.SSLContext, server: SetUpHost) -> ssl.SSLSocket:
    with socket.create_connection(("127.0.0.1", server.rpc_port)) as plain:
        return context.wrap_socket(plain)


def is_open(connection: ssl.SSLSocket) -> bool:
    """A server that rejects a certificate closes the connection right after the handshake."""
    connection.settimeout(2.0)
    try:
        while connection.recv(4096):
            pass
    except TimeoutError:
        return True
    except OSError:
        pass
    return False


def is_admitted(context: ssl.SSLContext, server: SetUpHost) -> bool:
    with suppress(ssl.SSLError, ConnectionResetError), connect(context, server) as connection:
        return is_open(connection)
    return False


def is_valid(secret: str, host: SetUpHost) -> bool:
    try:
        return bool(host.api(secret).get("/v1/acl/tokens").json())
    except UserFacingError as error:
        if "ACL not found" not in str(error):
            raise
        return False


_VERIFY = """
import asyncio, sys
from node.backend.rpc.join import verify_token
from node.security.tls.join_tokens import parse_token
asyncio.run(verify_token([("127.0.0.1", int(sys.argv[1]))], parse_token(sys.stdin.read())))
"""


def is_recognized(token: JoinToken, server: SetUpHost) -> bool:
    """Ask in another process, because the connection is still closing when its event loop ends."""
    command = [sys.executable, "-c", _VERIFY, str(server.rpc_port)]
    done = subprocess.run(command, input=token.text(), capture_output=True, text=True, check=False)
    assert done.returncode == 0 or "does not recognize" in done.stderr, done.stderr
    return done.returncode == 0


def agent_pids(*hosts: SetUpHost) -> list[str]:
    return [(host.directory / "run/lictor-agent.pid").read_text() for host in hosts]


def test_no_leaked_secret_works_after_the_procedure(tmp_path: Path) -> None:
    with ExitStack() as stack:
        names = ("server-1", "server-2", "server-3", "web-1", "stranger")
        first, second, leaked, web, stranger = stack.enter_context(set_up_hosts(tmp_path, *names))
        app_port = stack.enter_context(serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Echo)))
        port, api_port, web_port = free_ports(3)
        first.set_up_server()
        first.shell(f"""
            lictor join-token create -role server -name servers -ttl 1h >server.token
            lictor join-token create -name web-pool -services web -ttl never >web.token
            lictor services add api -port {app_port} -sidecar-port {api_port}
            lictor intentions create web api
        """)
        for server in (second, leaked):
            server.join(first.home / "server.token", server=True)
        web.join(first.home / "web.token")
        web.shell(f"lictor services add web -upstream api:{port} -sidecar-port {web_port}")
        wait_until(partial(is_allowed, port))
        wait_until(lambda: first.shell("lictor operator raft list-peers").count("true") == 3)
        first.shell("lictor snapshot save before.snap; cp lictor-recovery.key leaked-recovery.key")

        leaked.stop()
        store, ring = copy_disk(leaked, tmp_path / "disk")
        forger = Forger(signer_of(store, ring), trust_domain_of(store), "web", tmp_path)
        intruder = forged_server(node_ca_of(store, ring), tmp_path / "intruder")
        managing = [row for row in store.tokens.rows.values() if MANAGEMENT_ID in row.policies]
        secrets = TokenSecrets(ring).open({row.accessor_id: row.sealed_secret for row in managing}).values()
        derived = create_token(ring.active, "server", int(time.time()) + 3600)
        assert is_recognized(derived, first)
        assert forger.can_call(api_port)
        assert is_admitted(intruder, first)
        assert [is_valid(secret, first) for secret in secrets] == [True] * 3

        pids = agent_pids(first, second, web)
        lasting = stack.enter_context(closing(call(port)))
        assert echoes(lasting)
        follow(first, TITLE, 0)
        established = stack.enter_context(connect(intruder, second))
        assert is_open(established)
        output = follow(first, TITLE, 1)
        assert "No live node trusts the old CA" in output
        assert "Enforced on 2 proxies" in output
        for server in (first, second):
            follow(server, TITLE, 2)
        follow(first, TITLE, 3)

        def require_refusals() -> None:
            assert not forger.can_call(api_port)
            for server in (first, second):
                assert not is_admitted(intruder, server)
                assert [is_valid(secret, server) for secret in secrets] == [False] * 3
            assert "was revoked" in stranger.join(first.home / "server.token", server=True, status=1)
            assert "was revoked" in stranger.join(first.home / "web.token", status=1)
            assert not is_recognized(derived, first)

        require_refusals()
        assert not is_open(established)
        assert (echoes(lasting), is_allowed(port), agent_pids(first, second, web)) == (True, True, pids)
        first.shell("lictor snapshot inspect -recovery-file new-recovery.key new-backup.snap")
        first.shell("! lictor snapshot inspect -recovery-file leaked-recovery.key new-backup.snap")
        assert ring.active not in (second.directory / "tls/cluster.key").read_bytes()

        first.shell("lictor snapshot restore -recovery-file leaked-recovery.key before.snap")
        require_refusals()

        second.stop()
        later, _ = copy_disk(second, tmp_path / "later")
        for decrypt in (node_ca_of, signer_of):
            with pytest.raises(SealError):
                decrypt(later, ring)
