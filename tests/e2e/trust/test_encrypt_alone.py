"""Where certificates are verified, ``encrypt`` alone proves no client agent, server or datacenter."""

import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.errors import UserFacingError
from node.security.tls import certificates
from tests.support.nodes.agent_process import AgentProcess
from tests.support.nodes.released import released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.trust.shared_secret import KEYS, accepts_writes, has_members, holds

pytestmark = pytest.mark.slow

MANAGEMENT = "5a0e7f1c-3d2b-4c8e-9f61-7b4a2d9c0e13"
SERVER = {"server": True, "bootstrap": True}
VERIFY_NAME = {"verify_server_hostname": True}
REFUSED_CLIENT = "a client agent needs a TLS certificate"


class Site:
    """Agents on loopback with the same ``encrypt``. Client agents join the server ``a``."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._ca = certificates.create_node_ca(directory / "certificates")
        self.ca = {"ca_file": str(self._ca.ca)}
        self.ports: dict[str, dict[str, int]] = {}
        self._running: dict[str, ExitStack] = {}

    def tls(self, subject: str) -> dict[str, Any]:
        certificate, key = certificates.issue_named_cert(self._ca.ca, self._ca.ca_key, subject, [subject], 1)
        cert_file, key_file = certificates.write_pair(self._ca, subject, key, certificate)
        return self.ca | {"cert_file": str(cert_file), "key_file": str(key_file), "verify_incoming": True}

    def start(self, name: str, config: dict[str, Any], *, is_old: bool = False) -> None:
        """Start an agent, or restart it."""
        self._running.pop(name, ExitStack()).close()
        if name not in self.ports:
            self.ports[name] = dict(zip(("http", "server", "serf_lan"), free_ports(3), strict=True))
        base: dict[str, Any] = {"node_name": name, "bind_addr": "127.0.0.1", "encrypt": KEYS[0]}
        base |= {"data_dir": str(self.directory / name), "ports": self.ports[name] | {"dns": -1}}
        if not config.get("bootstrap"):
            base["retry_join"] = [f"127.0.0.1:{self.ports['a']['serf_lan']}"]
        file = self.directory / f"{name}.json"
        file.write_text(json.dumps(base | config))
        self._running[name] = ExitStack()
        variables = os.environ | ({"PYTHONPATH": str(released())} if is_old else {})
        self._running[name].enter_context(
            AgentProcess(self.directory / f"{name}.log", f"-config-file={file}", env=variables)
        )

    def api(self, name: str, token: str = "") -> Api:
        return Api(f"127.0.0.1:{self.ports[name]['http']}", token=token, wait_s=PATIENCE_S)

    def wait_for_log(self, name: str, text: str) -> None:
        log = self.directory / f"{name}.log"
        wait_until(lambda: text in log.read_text(), 2 * PATIENCE_S, explain=log.read_text)

    def join_wan(self, name: str, other: str, token: str = "") -> None:
        holds(lambda: accepts_writes(self.api(name)) and accepts_writes(self.api(other)))
        body = {"JoinToken": token} if token else None
        self.api(name).put(f"/v1/agent/join/127.0.0.1:{self.ports[other]['server']}?wan=1", body)

    def close(self) -> None:
        with ExitStack() as stack:
            for running in self._running.values():
                stack.enter_context(running)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with closing(Site(tmp_path)) as started:
        yield started


@pytest.mark.parametrize(
    "checks", [VERIFY_NAME, {}, {"verify_incoming": False, "tls": {"internal_rpc": {"verify_incoming": True}}}]
)
def test_a_client_needs_a_certificate_or_a_join_token(site: Site, checks: dict[str, object]) -> None:
    site.start("a", SERVER | site.tls("server.dc1.consul") | checks)
    site.start("certified", site.tls("client.dc1.consul") | checks)
    site.start("other", {})
    site.wait_for_log("other", REFUSED_CLIENT)
    holds(lambda: has_members(site.api("a"), "a", "certified"))
    assert (site.directory / "a" / "tls" / "join.key").exists(), "the node CA must not derive from `encrypt`"

    token_file = site.directory / "join.token"
    token_file.write_text(site.api("a").put("/v1/operator/join-token", {}).json()["Token"])
    site.start("other", {"join_token_file": str(token_file), "ports": site.ports["a"] | _own_ports(site, "other")})
    holds(lambda: has_members(site.api("a"), "a", "certified", "other"))


def _own_ports(site: Site, name: str) -> dict[str, int]:
    return {"http": site.ports[name]["http"], "serf_lan": site.ports[name]["serf_lan"], "dns": -1}


def test_certificates_that_are_added_later_keep_out_only_new_hosts(site: Site) -> None:
    site.start("a", SERVER)
    site.start("earlier", {})
    holds(lambda: has_members(site.api("a"), "a", "earlier"))

    acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": MANAGEMENT}}
    site.start("a", SERVER | site.tls("server.dc1.consul") | {"acl": acl, "auto_encrypt": {"allow_tls": True}})
    site.start("automatic", site.ca | {"auto_encrypt": {"tls": True}, "acl": {"tokens": {"agent": MANAGEMENT}}})
    site.start("other", site.ca | {"auto_encrypt": {"tls": True}})
    site.wait_for_log("other", REFUSED_CLIENT)
    site.start("earlier", {"acl": {"enabled": True}})
    holds(lambda: accepts_writes(site.api("earlier", MANAGEMENT)))
    holds(lambda: has_members(site.api("a", MANAGEMENT), "a", "earlier", "automatic"))


@pytest.mark.parametrize(
    "verifying",
    [
        {"verify_outgoing": True},
        {"verify_server_hostname": True},
        {"tls": {"internal_rpc": {"verify_outgoing": True}}},
        {"tls": {"defaults": {"verify_server_hostname": True}}},
    ],
    ids=["verify_outgoing", "verify_server_hostname", "internal_rpc", "defaults"],
)
def test_a_verifying_client_joins_only_a_server_from_its_ca(site: Site, verifying: dict[str, object]) -> None:
    site.start("a", SERVER)  # the cluster begins without certificates
    site.start("earlier", {})
    holds(lambda: has_members(site.api("a"), "a", "earlier"))
    other_ca = {"ca_file": str(certificates.create_node_ca(site.directory / "other").ca)}
    lost_pair = {"cert_file": str(site.directory / "lost.pem"), "key_file": str(site.directory / "lost.key")}
    site.start("trusting", site.ca | lost_pair | verifying)
    site.wait_for_log("trusting", "the server has not presented a server's TLS certificate")
    assert has_members(site.api("a"), "a", "earlier")

    pair = {name: value for name, value in site.tls("server.dc1.consul").items() if name in lost_pair}
    site.start("a", SERVER | pair)
    site.start("doubting", other_ca | verifying)
    site.wait_for_log("doubting", "was not issued by")
    site.start("earlier", other_ca | verifying)
    holds(lambda: accepts_writes(site.api("earlier")) and accepts_writes(site.api("trusting")))
    holds(lambda: has_members(site.api("a"), "a", "earlier", "trusting"))

    token_file = site.directory / "join.token"
    token_file.write_text(site.api("a").put("/v1/operator/join-token", {}).json()["Token"])
    ports = site.ports["a"] | _own_ports(site, "doubting")
    site.start("doubting", other_ca | verifying | {"join_token_file": str(token_file), "ports": ports})
    holds(lambda: accepts_writes(site.api("doubting")))


def test_only_verify_server_hostname_needs_the_servers_name_and_passes_over_another_cluster(site: Site) -> None:
    unverified = {"verify_incoming": False}
    site.start("a", SERVER | site.tls("client.dc1.consul") | unverified, is_old=True)
    site.start("outgoing", site.ca | {"verify_outgoing": True})
    holds(lambda: has_members(site.api("a"), "a", "outgoing"))

    site.ports["b"] = dict(zip(("http", "server", "serf_lan"), free_ports(3), strict=True))
    both = [f"127.0.0.1:{site.ports[name]['serf_lan']}" for name in "ab"]
    site.start("named", site.ca | VERIFY_NAME | {"retry_join": both})
    site.wait_for_log("named", "the server has not presented a server's TLS certificate")
    site.start("b", SERVER | site.tls("server.dc1.consul") | VERIFY_NAME | unverified)
    holds(lambda: has_members(site.api("b"), "b", "named"))
    assert has_members(site.api("a"), "a", "outgoing")


def test_a_datacenter_needs_its_own_server_certificate_or_a_join_token(site: Site) -> None:
    site.start("a", SERVER | site.tls("server.dc1.consul") | VERIFY_NAME)
    without_checks = {"verify_incoming": False}
    others = {
        "bare": {},
        "client": site.tls("client.client.consul") | without_checks,
        "misnamed": site.tls("server.certified.consul") | without_checks,
    }
    for name, tls in others.items():
        site.start(name, SERVER | {"datacenter": name} | tls)
        for joining, accepting in ((name, "a"), ("a", name)):
            with pytest.raises(UserFacingError, match="`encrypt` alone does not federate"):
                site.join_wan(joining, accepting)
    assert site.api("a").get("/v1/catalog/datacenters").json() == ["dc1"]

    site.start("certified", SERVER | {"datacenter": "certified"} | site.tls("server.certified.consul") | VERIFY_NAME)
    site.join_wan("certified", "a")
    token = site.api("a").put("/v1/operator/join-token", {"Role": "datacenter"}).json()["Token"]
    site.join_wan("bare", "a", token)
    holds(lambda: set(site.api("a").get("/v1/catalog/datacenters").json()) == {"dc1", "certified", "bare"})


def test_datacenters_of_the_previous_release_stay_linked_through_an_upgrade_and_a_rollback(site: Site) -> None:
    first = SERVER | site.tls("server.dc1.consul") | VERIFY_NAME
    site.start("a", first, is_old=True)
    join = {"datacenter": "dc2", "retry_join_wan": [f"127.0.0.1:{site.ports['a']['server']}"]}
    second = SERVER | join | site.tls("server.dc2.consul") | VERIFY_NAME
    site.start("b", second, is_old=True)

    def are_linked() -> bool:
        return all(site.api(name).put(f"/v1/kv/key?dc={dc}", b"").json() for name, dc in (("a", "dc2"), ("b", "dc1")))

    holds(are_linked)
    for name, config, is_old in (("a", first, False), ("b", second, True), ("b", second, False), ("a", first, True)):
        site.start(name, config, is_old=is_old)
        holds(are_linked)


def test_a_ca_that_is_removed_from_a_servers_bundle_admits_no_more_hosts(site: Site) -> None:
    retired = Site(site.directory / "retired")
    bundle = site.directory / "bundle.pem"
    bundle.write_text("".join(Path(one.ca["ca_file"]).read_text() for one in (site, retired)))
    site.start("a", SERVER | site.tls("server.dc1.consul") | {"ca_file": str(bundle)})
    client = retired.tls("client.dc1.consul") | site.ca
    site.start("earlier", client)
    holds(lambda: has_members(site.api("a"), "a", "earlier"))
    bundle.write_text(Path(site.ca["ca_file"]).read_text())
    assert not site.api("a").put("/v1/agent/reload").headers.get("X-Lictor-Need-Restart")
    site.start("later", client)
    site.wait_for_log("later", REFUSED_CLIENT)
