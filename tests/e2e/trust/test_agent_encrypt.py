"""Hosts join with a shared secret, even if the cluster was bootstrapped without it or with a different one.

Without a secret, an agent can join only a development server on loopback.
"""

from contextlib import ExitStack, closing, suppress
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.errors import UserFacingError
from cli.main import main
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.trust.shared_secret import KEYS, accepts_writes, agent, has_members, holds

pytestmark = pytest.mark.slow


def join_by_command(http: str, name: str, server: str) -> None:
    """Tell the agent that serves its API at `http` of another one."""
    api = Api(http, wait_s=PATIENCE_S)
    wait_until(lambda: has_members(api, name), 2 * PATIENCE_S)
    with pytest.raises(UserFacingError, match="no agent with the same `encrypt` key responds"):
        api.put("/v1/agent/join/127.0.0.1:1")
    wait_until(lambda: main(["join", "-http-addr", http, server]) == 0, 2 * PATIENCE_S)


def test_hosts_join_with_a_secret_that_was_added_or_changed_later(tmp_path: Path) -> None:
    http, rpc, join, *others = free_ports(7)
    server = ("-server", "-bootstrap", "-node=first", f"-http-port={http}", f"-server-port={rpc}",
              f"-serf-lan-port={join}")  # fmt: skip
    api = Api(f"127.0.0.1:{http}", wait_s=1.0)
    with agent(tmp_path / "first", *server):
        wait_until(lambda: has_members(api, "first"), 2 * PATIENCE_S)
    known = ["first"]
    for number, key in enumerate(KEYS):
        name = f"client-{number}"
        client = (f"-node={name}", f"-http-port={others[2 * number]}", f"-serf-lan-port={others[2 * number + 1]}",
                  f"-encrypt={key}", *([f"-retry-join=127.0.0.1:{join}"] if number else []))  # fmt: skip
        known.append(name)
        with agent(tmp_path / "first", *server, f"-encrypt={key}"), agent(tmp_path / name, *client):
            if not number:  # it waits to be told of a server
                join_by_command(f"127.0.0.1:{others[0]}", name, f"127.0.0.1:{join}")
            wait_until(lambda: has_members(api, *known), 2 * PATIENCE_S, explain=lambda: "see the logs")


def test_a_joining_server_starts_without_the_tls_ports_for_which_it_has_no_certificate(tmp_path: Path) -> None:
    http, rpc, join, second_http, second_rpc, second_join, https, grpc_tls = free_ports(8)
    common = ("-server", f"-encrypt={KEYS[0]}", "-serf-wan-port=-1")
    first = ("-bootstrap", "-node=first", f"-http-port={http}", f"-server-port={rpc}", f"-serf-lan-port={join}")
    second = ("-node=second", f"-http-port={second_http}", f"-server-port={second_rpc}",
              f"-serf-lan-port={second_join}", f"-retry-join=127.0.0.1:{join}",
              f"-hcl=ports {{ https = {https}, grpc_tls = {grpc_tls} }}")  # fmt: skip
    log, api = tmp_path / "second.log", Api(f"127.0.0.1:{second_http}", wait_s=1.0)
    with agent(tmp_path / "first", *common, *first), agent(tmp_path / "second", *common, *second):
        wait_until(lambda: has_members(api, "first", "second"), 2 * PATIENCE_S, explain=log.read_text)
        assert "gRPC over TLS is disabled" in log.read_text()


def test_a_host_joins_the_addresses_that_a_command_prints(tmp_path: Path) -> None:
    http, rpc, join, client_http, client_join = free_ports(5)
    listing, marker = tmp_path / "servers", tmp_path / "marker"
    server = ("-server", "-bootstrap", "-node=first", f"-http-port={http}", f"-server-port={rpc}",
              f"-serf-lan-port={join}", f"-encrypt={KEYS[0]}")  # fmt: skip
    cloud = "provider=aws region=r tag_key=k endpoint=http://127.0.0.1:1 access_key_id=id secret_access_key=hunter2"
    client = ("-node=second", f"-http-port={client_http}", f"-serf-lan-port={client_join}", f"-encrypt={KEYS[0]}",
              f"-retry-join={cloud}", f"-retry-join=exec=env TOKEN=hunter2 cat {listing}")  # fmt: skip
    log, api = tmp_path / "second.log", Api(f"127.0.0.1:{client_http}", wait_s=1.0)
    with agent(tmp_path / "first", *server), agent(tmp_path / "second", *client):
        failures = ("exec=env failed: the command exited with status 1", "tag_key=k failed: cannot reach")
        wait_until(lambda: all(text in log.read_text() for text in failures), 2 * PATIENCE_S)
        listing.write_text(f"127.0.0.1:{join}\n")
        wait_until(lambda: has_members(api, "first", "second"), 2 * PATIENCE_S, explain=log.read_text)
        assert "hunter2" not in str(api.get("/v1/agent/self").json()) + log.read_text()
        with suppress(UserFacingError):
            api.put(f"/v1/agent/join/exec=touch {marker}")
        assert not marker.exists()
    (moved,) = free_ports(1)
    server = tuple(flag.replace(f"-server-port={rpc}", f"-server-port={moved}") for flag in server)
    with agent(tmp_path / "first", *server), agent(tmp_path / "second", *client):
        wait_until(lambda: accepts_writes(api), 2 * PATIENCE_S, explain=log.read_text)


def test_an_agent_without_a_secret_joins_only_a_development_server(tmp_path: Path) -> None:
    http, rpc, join, other_http, other_rpc, other_join, client_http = free_ports(7)
    dev = (
        "-dev",
        "-node=dev",
        f"-http-port={http}",
        f"-server-port={rpc}",
        f"-serf-lan-port={join}",
        "-grpc-port=-1",
    )
    other = ("-server", "-bootstrap", "-node=other", f"-http-port={other_http}", f"-server-port={other_rpc}",
             f"-serf-lan-port={other_join}")  # fmt: skip
    api, other_api, client = (Api(f"127.0.0.1:{port}", wait_s=1.0) for port in (http, other_http, client_http))
    with (
        agent(tmp_path / "dev", *dev),
        agent(tmp_path / "other", *other),
        ExitStack() as client_process,
    ):
        client_process.enter_context(agent(tmp_path / "client", "-node=client", f"-http-port={client_http}"))
        for one, name in ((api, "dev"), (other_api, "other"), (client, "client")):
            wait_until(partial(has_members, one, name), 2 * PATIENCE_S, explain=lambda name=name: name)
        assert client.get("/v1/agent/self").json()["Config"]["NodeName"] == "client"
        with pytest.raises(UserFacingError, match="has no `encrypt` key, so it can only join a -dev server"):
            client.put(f"/v1/agent/join/127.0.0.1:{other_join}")
        assert main(["join", "-http-addr", f"127.0.0.1:{client_http}", f"127.0.0.1:{join}"]) == 0
        wait_until(lambda: has_members(client, "dev", "client"), 2 * PATIENCE_S)
        api.put("/v1/kv/greeting", b"hello")
        assert client.get("/v1/kv/greeting").json()[0]["Key"] == "greeting"
        client_process.close()  # it counts as alive for a few more seconds, which force-leave waits for
        assert main(["force-leave", "-http-addr", f"127.0.0.1:{http}", "client"]) == 0
        assert has_members(api, "dev")


def test_an_agent_can_leave_as_soon_as_it_has_joined(tmp_path: Path) -> None:
    http, rpc, join, client_http = free_ports(4)
    ports = (f"-http-port={http}", f"-server-port={rpc}", f"-serf-lan-port={join}", "-grpc-port=-1")
    api, client = (Api(f"127.0.0.1:{port}", wait_s=PATIENCE_S) for port in (http, client_http))
    with (
        agent(tmp_path / "dev", "-dev", "-node=dev", *ports),
        agent(tmp_path / "client", "-node=client", f"-http-port={client_http}") as process,
    ):
        for one, name in ((api, "dev"), (client, "client")):
            wait_until(partial(has_members, one, name), 2 * PATIENCE_S, explain=lambda name=name: name)
        # Like Consul's Go client, this one reuses its connection, and never retries.
        with closing(HTTPConnection("127.0.0.1", client_http, timeout=2 * PATIENCE_S)) as connection:
            for path in (f"join/127.0.0.1:{join}", "leave"):
                connection.request("PUT", f"/v1/agent/{path}")
                response = connection.getresponse()
                assert (response.status, response.read()) == (200, b""), path
        assert process.wait(PATIENCE_S) == 0
        wait_until(partial(has_members, api, "dev"))


def test_a_client_follows_a_restarted_development_server_that_has_a_secret(tmp_path: Path) -> None:
    http, rpc, join, client_http, client_join = free_ports(5)
    service = 'services { name = "web" connect { sidecar_service {} } }'
    dev = ("-dev", "-node=dev", f"-http-port={http}", f"-server-port={rpc}", f"-serf-lan-port={join}",
           "-grpc-port=-1", f"-encrypt={KEYS[0]}", f"-hcl={service}")  # fmt: skip
    flags = ("-node=client", f"-http-port={client_http}", f"-serf-lan-port={client_join}", f"-encrypt={KEYS[0]}",
             f"-retry-join=127.0.0.1:{join}")  # fmt: skip
    api, client = (Api(f"127.0.0.1:{port}", wait_s=1.0) for port in (http, client_http))
    with ExitStack() as client_process:
        with agent(tmp_path / "first", *dev):
            holds(lambda: api.get("/v1/catalog/connect/web").json())
            client_process.enter_context(agent(tmp_path / "client", *flags))
            holds(lambda: accepts_writes(client))
        with agent(tmp_path / "second", *dev):
            holds(lambda: accepts_writes(client))
