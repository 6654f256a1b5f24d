"""The flags and messages of the rootless transparent proxy. tests/hosts runs it."""

import errno
from pathlib import Path

import pytest

from cli.main import main
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.ports import UPSTREAM, PortChoice
from node.processes.sidecar.upstreams import UpstreamSpec
from proxy.roles.options import BoundPorts
from proxy.transparent.private import why_forbidden
from proxy.transparent.settings import NamespaceSettings, parse_pass


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("-transparent", "needs the app's command"),
        ("-pass 5432 -- app", "-pass needs -transparent"),
        ("-container a -netns /b", "not both"),
        ("-container a -- app", "takes no command"),
        ("-container=", "-container is empty"),
        ("-container rm:a", "expected NAME, podman:NAME or docker:NAME"),
        ("-container a -pass 80/sctp", "'80/sctp' is not PORT or PORT/udp"),
        ("-container a -pass 65536", "'65536' is not PORT"),
        ("-container a -pass 53/udp", "port 53 is reserved"),
    ],
)
def test_invalid_flags_are_rejected(flags: str, error: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["connect", "-service-id", "web-1", *flags.split()]) != 0
    assert error in capsys.readouterr().err


def test_passed_ports_are_split_by_protocol() -> None:
    assert parse_pass("6379, 5432/tcp,8125/udp,5432") == ((5432, 6379), (8125,))


@pytest.mark.parametrize(
    ("name", "value", "remedy"),
    [
        ("unprivileged_userns_clone", "0", "kernel.unprivileged_userns_clone"),
        ("apparmor_restrict_unprivileged_userns", "1", "AppArmor"),
        ("apparmor_restrict_unprivileged_userns", "0", "seccomp"),
    ],
)
def test_the_setting_that_forbids_namespaces_is_named(tmp_path: Path, name: str, value: str, remedy: str) -> None:
    (tmp_path / "kernel").mkdir()
    (tmp_path / "kernel" / name).write_text(f"{value}\n")
    assert remedy in why_forbidden(OSError(errno.EPERM, "denied"), tmp_path)


def test_upstream_ports_avoid_the_other_ports_in_the_namespace() -> None:
    plan = SidecarPlan(
        "web",
        "web-1",
        21000,
        upstreams=(UpstreamSpec("new"), UpstreamSpec("fixed", bind_port=21002), UpstreamSpec("old")),
        ports=PortChoice(previous={(UPSTREAM, "old"): 21003}),
        namespace=NamespaceSettings(pass_tcp=(21001,)),
    )
    assert plan.ports_in_namespace() == {"new": 21004, "fixed": 21002, "old": 21003}
    assert plan.options().upstreams == (), "none is opened on the host"


def test_a_declared_sidecar_does_not_keep_the_transparent_mode() -> None:
    plan = SidecarPlan("web", "web-1", 80, preserved_fields={}, namespace=NamespaceSettings())
    assert "Mode" not in plan.definition(BoundPorts(20000))["Proxy"]
