"""A key that restricts access is enforced, or stops the start."""

import grp
import os
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from node.config.api_sockets import http_socket_of
from node.config.settings import NodeConfig
from node.errors import ConfigErrors
from node.host.sockets import Owner, unix_socket
from node.processes.startup.consul_directory import GeneratedFiles
from node.security.tls.https import grpc_settings, https_settings
from tests.support.consul.agent_files import agent_of, loaded, problems_of

TLS_1_2 = {"tls_min_version": "TLSv1_2"}
TLS_1_3 = {"tls_min_version": "TLSv1_3"}
CIPHERS = {"tls_cipher_suites": "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"}
CURVES = {"tls_ecdh_curves": "P384"}
SOCKET = {"addresses": {"http": "unix:///run/consul.sock"}}


def node_of(config: dict[str, Any]) -> NodeConfig:
    agent = agent_of(config, dev=True)
    assert agent.warnings == ()
    return loaded(agent).node(agent.node)


def with_vault(method: dict[str, Any]) -> dict[str, Any]:
    vault = {"address": "https://vault:8200", "root_pki_path": "pki", "auth_method": method}
    return {"token_dirs": ["/etc/vault"], "connect": {"ca_provider": "vault", "ca_config": vault}}


@pytest.mark.parametrize(
    ("config", "key", "advice"),
    [
        ({"serf_lan_allowed_cidrs": ["10.0.0.0/8"]}, "serf_lan_allowed_cidrs", "firewall"),
        ({"serf_wan_allowed_cidrs": ["10.0.0.0/8"]}, "serf_wan_allowed_cidrs", "firewall"),
        ({"segment": "alpha"}, "segment", "a datacenter"),
        ({"segments": [{"name": "alpha"}]}, "segments", "a datacenter"),
        ({"partition": "team"}, "partition", "a datacenter"),
        (CIPHERS, "tls.defaults.tls_cipher_suites", "tls.defaults.tls_min_version"),
        ({"tls": {"grpc": CURVES, "https": TLS_1_3}}, "tls.grpc.tls_ecdh_curves", "tls.grpc.tls_min_version"),
        ({"tls": {"defaults": TLS_1_3 | CURVES, "https": TLS_1_2}}, "tls.defaults.tls_ecdh_curves", "https.tls_min"),
        ({"tls_min_version": "TLSv1.3"}, "tls.defaults.tls_min_version", "TLSv1_3"),
        (with_vault({"type": "jwt", "params": {"role": "a", "path": "/jwt"}}), "token_dirs", "/jwt"),
        (with_vault({"type": "kubernetes", "params": {"role": "a"}}), "token_dirs", "serviceaccount"),
    ],
)
def test_a_restriction_that_cannot_be_enforced_stops_the_start(config: dict[str, Any], key: str, advice: str) -> None:
    (problem,) = problems_of(config).splitlines()
    assert problem.startswith(f"{key}: ")
    assert advice in problem


@pytest.mark.parametrize(
    "config",
    [
        {"serf_lan_allowed_cidrs": [], "segment": "", "segments": [], "partition": "default"},
        TLS_1_3 | CIPHERS,
        {"tls": {"https": TLS_1_3 | CURVES}},
        {"tls": {"defaults": CIPHERS, "https": TLS_1_3}, "ports": {"https": 8501}},
        {"tls": {"internal_rpc": CIPHERS}},
    ],
)
def test_a_key_that_restricts_nothing_more_is_accepted(config: dict[str, Any]) -> None:
    assert agent_of(config, dev=True).warnings == ()


def test_token_dirs_only_warns_if_vault_needs_no_file() -> None:
    (warning,) = agent_of(with_vault({"type": "jwt", "params": {"role": "a", "jwt": "text"}}), dev=True).warnings
    assert warning.startswith("token_dirs has no effect")


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({}, "TLSv1_2 TLSv1_2"),
        ({"tls_min_version": "tls13"}, "TLSv1_3 TLSv1_3"),
        ({"tls": {"defaults": TLS_1_3, "https": TLS_1_2}}, "TLSv1_2 TLSv1_3"),
        ({"tls": {"defaults": TLS_1_3, "https": {"tls_min_version": ""}}}, "TLSv1_3 TLSv1_3"),
        ({"tls": {"defaults": {"tls_min_version": "TLSv1_0"}, "https": TLS_1_3}}, "TLSv1_3 TLSv1_2"),
    ],
)
def test_each_listener_has_its_own_minimum_version(config: dict[str, Any], expected: str) -> None:
    before_its_certificate = replace(node_of(config), auto_encrypt=True, role="client", https_cert_file="missing")
    contexts = [read(before_its_certificate).context() for read in (https_settings, grpc_settings)]
    assert [context.minimum_version.name for context in contexts] == expected.split()


def test_a_socket_gets_its_mode_and_owner(tmp_path: Path) -> None:
    group = grp.getgrgid(1 if os.geteuid() == 0 else os.getegid())
    permissions = {"mode": "600", "user": str(os.geteuid()), "group": group.gr_name}
    configured = http_socket_of(node_of(SOCKET | {"unix_sockets": permissions}))
    default = http_socket_of(node_of(SOCKET))
    assert configured is not None
    assert default is not None
    assert configured.name != default.name, "a socket with other permissions must not be inherited"
    with unix_socket(tmp_path / "api", configured.mode, configured.owner):
        info = (tmp_path / "api").stat()
    assert (info.st_mode & 0o777, info.st_uid, info.st_gid) == (0o600, os.geteuid(), group.gr_gid)


def test_invalid_permissions_of_a_socket_stop_the_start(tmp_path: Path) -> None:
    with pytest.raises(ConfigErrors, match=r"unix_sockets\.mode: must be permissions in octal"):
        GeneratedFiles(tmp_path).resolve(agent_of({"unix_sockets": {"mode": "rw"}}, dev=True), ())
    with pytest.raises(OSError, match="cannot be given to no-such-user"):
        unix_socket(tmp_path / "api", 0o600, Owner("no-such-user"))
    assert list(tmp_path.iterdir()) == []
