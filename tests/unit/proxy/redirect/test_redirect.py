"""The inputs of traffic redirection. `tests/hosts/transparent` tests the rules against the kernel."""

import json

import pytest

from cli.errors import UsageError
from cli.main import run
from proxy.redirect import cni, nft
from proxy.redirect.installed import Table, conflict, loop
from proxy.redirect.registration import SidecarPorts, ports_of
from proxy.redirect.rules import Dns, Redirection, render, table_name


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("-proxy-uid 1", "either -proxy-id or -proxy-inbound-port"),
        ("-proxy-inbound-port 1", "-proxy-uid is required"),
        ("-proxy-id web -proxy-uid 1 -proxy-outbound-port 9", "cannot be combined with -proxy-id"),
        ("-proxy-inbound-port 1 -proxy-uid 1 -node-name n", "-node-name requires -proxy-id"),
        ("-proxy-inbound-port 1 -proxy-uid 7 -app-uid 7", "different users"),
        ("-proxy-inbound-port 1 -proxy-uid 7 -app-port 80", "-app-port requires"),
        ("-proxy-inbound-port 1 -proxy-uid no-such-user", "the name of a user"),
        ("-proxy-inbound-port 1 -proxy-uid 1 -exclude-inbound-port 90-80", "a port, or a range"),
        ("-proxy-inbound-port 1 -proxy-uid 1 -exclude-outbound-cidr fe80::1%;flush", "an IP address or a CIDR"),
    ],
)
def test_invalid_flags_are_explained(flags: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        run(["connect", "redirect-traffic", "-dry-run", *flags.split()])


def test_a_missing_nft_names_the_package_and_the_alternative(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shutil.which", lambda *args, **options: None)
    with pytest.raises(nft.RedirectError, match="install the nftables package, or declare upstreams"):
        nft.load("")


def test_names_cannot_change_the_script() -> None:
    names = [table_name(sidecar) for sidecar in ("a b", "a_b", "a;b")]
    assert len(set(names)) == 3
    assert all(name.isidentifier() for name in names)
    with pytest.raises(ValueError, match="cgroup"):
        render(Redirection(1, app_cgroup='a" accept'))


@pytest.mark.parametrize(
    ("match", "port", "message"),
    [("", 2, "every process"), ("meta skuid 5", 2, "its own user"), ("meta skuid 6", 1, "to port 1")],
)
def test_tables_that_would_swap_identities_conflict(match: str, port: int, message: str) -> None:
    assert message in conflict(Redirection(1, app_uid=5), Table("other", match, port))


def test_rules_that_match_the_sidecar_are_a_loop() -> None:
    assert "another user" in loop(Redirection(1, app_uid=5), 5)
    assert "-proxy-uid 5" in loop(Redirection(1, exclude_uids=((6, 6),)), 5)
    others = Redirection(1, app_uid=6), Redirection(1, exclude_uids=((4, 5),)), Redirection(1, app_cgroup="a")
    assert not any(loop(rules, 5) for rules in others)


def test_excluding_port_53_leaves_dns_alone() -> None:
    assert ":5353" in render(Redirection(1, dns=Dns(5353)))
    assert ":5353" not in render(Redirection(1, dns=Dns(5353), exclude_outbound_ports=((53, 53),)))


def test_all_named_ports_are_protected() -> None:
    proxy = {"LocalServicePort": 81, "LocalServicePorts": [{"Port": 81}, {"Port": 9090}]}
    assert ports_of({"Port": 21000, "Proxy": proxy}, app_ports=[80, 9091]).app == (80, 81, 9090, 9091)


def test_the_registration_overrides_the_entries() -> None:
    row = {"Port": 21000, "Proxy": {"LocalServicePort": 81, "Config": {"bind_port": "21001"}, "TransparentProxy": {}}}
    defaults = {"TransparentProxy": {"OutboundListenerPort": 15002}, "Expose": {"Paths": [{"ListenerPort": 9000}]}}
    config = {"bind_port": 1, "envoy_prometheus_bind_addr": "0.0.0.0:9102", "transparent_dns_port": 5353}
    ports = ports_of(row, defaults, {"Mode": "transparent", "Config": config}, app_ports=[80])
    assert ports == SidecarPorts(21001, 15002, 5353, (80, 81), (9000, 9102), is_transparent=True)
    assert not ports_of(row, defaults, {}).is_transparent


@pytest.mark.parametrize(
    "settings",
    [{}, {"ProxyUserID": "1", "ProxyInboundPort": 0}, {"ProxyUserID": "1; flush ruleset", "ProxyInboundPort": 1}],
)
def test_the_plugin_rejects_invalid_settings(settings: dict[str, object]) -> None:
    with pytest.raises(cni.CniError) as raised:
        cni.rules_of(f"{cni.ARGUMENT}={json.dumps(settings)}")
    assert raised.value.code == cni.BAD_CONFIGURATION


def test_the_plugin_reports_its_specification_versions() -> None:
    assert {"0.4.0", "1.1.0"} <= set(cni.handle({"CNI_COMMAND": "VERSION"}, {})["supportedVersions"])


def test_without_nft_the_plugin_is_unavailable_but_spares_running_allocations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("shutil.which", lambda *args, **options: None)
    monkeypatch.setattr(cni, "_is_namespace", bool)
    for command in ("CHECK", "DEL", "GC"):
        assert cni.handle({"CNI_COMMAND": command, "CNI_NETNS": "/alloc"}, {"cniVersion": "1.1.0"}) is None
    with pytest.raises(cni.CniError, match="install the nftables package") as raised:
        cni.handle({"CNI_COMMAND": "STATUS"}, {"cniVersion": "1.1.0"})
    assert raised.value.code == cni.UNAVAILABLE


def test_the_check_accepts_the_rules_of_legacy_iptables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nft, "run", lambda program, *args, netns: "" if program == "nft" else "filter\nnat\n")
    monkeypatch.setattr("os.path.exists", bool)
    monkeypatch.setattr(cni, "_is_namespace", bool)
    assert cni.handle({"CNI_COMMAND": "CHECK", "CNI_NETNS": "/alloc"}, {"cniVersion": "0.4.0"}) is None
