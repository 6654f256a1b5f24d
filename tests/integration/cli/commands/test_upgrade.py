"""`lictor upgrade`: node order, health checks between nodes, and resuming after a failure."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cli.commands.upgrade import command as upgrade
from cli.commands.upgrade.changes import NOTES
from cli.commands.upgrade.command import Member, upgrade_order
from cli.main import main
from node.api.client.response import FILTERED_HEADER
from node.version import LICTOR_VERSION, PREVIOUS_RELEASE
from raftstate.model.rows.new_defaults import ALL_NAMES
from tests.support.api.fake_agent import FakeAgent, Reply, agent
from tests.support.traffic.entry_predictions import listeners, route, rule
from tests.support.traffic.observed import pair

NODES = {"web": "client", "server-1": "server", "server-2": "server", "server-3": "server"}


def version(node: str) -> str:
    return LICTOR_VERSION if Path(f"upgraded.{node}").exists() else PREVIOUS_RELEASE


class Cluster:
    """A cluster as its API shows it; ``server-1`` leads."""

    def __init__(self) -> None:
        self.silent: set[str] = set()
        self.versions: dict[str, str] = {}
        self.critical: dict[str, str] = {}
        self.last_contact: dict[str, str] = {}
        self.datacenter, self.trust_domain = "dc1", "one.consul"
        self.ids = {name: f"id-of-{name}" for name in NODES}

    def answer(self, number: int, path: str) -> tuple[int, bytes]:
        return 200, json.dumps(self.found(path.partition("?")[0])).encode()

    def found(self, path: str) -> Any:
        if path == "/v1/agent/members":
            return [
                {"Name": name, "Addr": "10.0.0.1", "Port": 8300, "Status": 4 if name in self.silent else 1,
                 "Tags": {"role": "consul" if role == "server" else "node", "id": self.ids[name],
                          "lictor": self.versions.get(name, version(name))}}
                for name, role in NODES.items()
            ]  # fmt: skip
        if path == "/v1/catalog/datacenters":
            return [self.datacenter]
        if path == "/v1/connect/ca/roots":
            return {"TrustDomain": self.trust_domain}
        if path == "/v1/operator/raft/configuration":
            return {"Servers": [{"Node": name, "Leader": name == "server-1"} for name in NODES if name != "web"]}
        if path == "/v1/operator/autopilot/health":
            servers = [
                {"Name": name, "Healthy": True, "Voter": True, "LastContact": self.last_contact.get(name, "20ms")}
                for name in NODES
                if name != "web"
            ]
            return {"Healthy": True, "FailureTolerance": 1, "Servers": servers}
        if path == "/v1/operator/new-defaults":
            return ALL_NAMES
        if path == "/v1/agent/self":
            return {"Config": {"Datacenter": self.datacenter}, "DebugConfig": {}, "Member": {"Tags": {}}}
        node = path.rpartition("/")[2]
        return [
            {"CheckID": id, "Status": "critical", "Output": "down"} for id, at in self.critical.items() if at == node
        ]


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.fixture
def fake(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeAgent]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(upgrade, "POLL_S", 0.0)
    with agent(cluster.answer) as fake:
        yield fake


def run(fake: FakeAgent, *words: str) -> int:
    return main(["upgrade", "-http-addr", fake.address, *words])


def test_servers_are_upgraded_first_with_the_leader_last_among_them() -> None:
    members = [Member(name, "", role, "", name == "server-1") for name, role in NODES.items()]
    assert [one.name for one in upgrade_order(members)] == ["server-2", "server-3", "server-1", "web"]


def test_no_server_restarts_just_after_another_has_lost_power(
    fake: FakeAgent, cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(upgrade, "SPARE_WAIT_S", 0.0)
    cluster.last_contact["server-3"] = "2500ms"
    assert run(fake, "--", "touch done") == 1
    assert "would lose the quorum without server-3" in capsys.readouterr().err
    assert not Path("done").exists()


def test_an_upgrade_says_that_acls_hide_checks(
    fake: FakeAgent, cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    def reply(number: int, path: str) -> Reply:
        return *cluster.answer(number, path), {FILTERED_HEADER: str(path.startswith("/v1/health/node/"))}

    fake.script = reply
    assert run(fake, "--", "true") == 0
    printed = capsys.readouterr()
    assert printed.out.count("as far as the token may read") == len(NODES)
    assert (printed.err.count("some of the results"), printed.err.count("hidden checks may fail")) == (1, 1)


def test_each_node_gets_the_command_and_a_dry_run_only_shows_it(
    fake: FakeAgent, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = 'echo "$NODE $ROLE" >>done'
    assert run(fake, "-dry-run", "--", command) == 0
    assert "server-2" in capsys.readouterr().out
    assert not (tmp_path / "done").exists()
    assert run(fake, "--", command) == 0
    assert (tmp_path / "done").read_text().splitlines() == [
        *("server-2 server", "server-3 server", "server-1 server", "web client"),
    ]
    assert not (tmp_path / upgrade.PROGRESS_FILE).exists()


def test_versions_are_reported_and_a_mix_at_the_end_is_a_warning(
    fake: FakeAgent, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(fake, "--", 'test "$ROLE" = client || touch "upgraded.$NODE"') == 0
    out, err = capsys.readouterr()
    assert out.count(f"version {PREVIOUS_RELEASE} -> {LICTOR_VERSION}") == 3
    assert out.count(f"version still {PREVIOUS_RELEASE}") == 1
    assert f"mixed versions: {PREVIOUS_RELEASE} on web; {LICTOR_VERSION} on server-1" in err


def test_an_upgrade_stops_at_a_failed_node_and_resumes_there(
    fake: FakeAgent, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = 'echo "$NODE" >>done; test "$NODE" != server-3 || test -e mended'
    assert run(fake, "--", command) == 1
    assert "server-3: the command exited with code 1. No further nodes were changed" in capsys.readouterr().err
    assert run(fake, "--", "another command") == 1
    assert "belongs to an upgrade with another command" in capsys.readouterr().err
    (tmp_path / "mended").touch()
    assert run(fake, "--", command) == 0
    assert (tmp_path / "done").read_text().split() == ["server-2", "server-3", "server-3", "server-1", "web"]


FAILS_AT_WEB = 'echo "$NODE" >>done; test "$NODE" != web || test -e fixed'
ORDER = ["server-2", "server-3", "server-1", "web"]


def take_upgraded() -> list[str]:
    """Return the nodes for which the command has run since the last call."""
    names = Path("done").read_text().split()
    Path("done").unlink()
    return names


@pytest.mark.parametrize(
    "difference",
    [{"datacenter": "dc2"}, {"trust_domain": "two.consul"}, {"ids": {name: f"copy-of-{name}" for name in NODES}}],
    ids=["datacenter", "cluster", "restored copy"],
)
def test_clusters_with_the_same_node_names_keep_their_own_progress(
    cluster: Cluster, fake: FakeAgent, difference: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upgrade, "HEALTHY_POLLS", 1)
    other = Cluster()
    vars(other).update(difference)
    assert (run(fake, "--", FAILS_AT_WEB), take_upgraded()) == (1, ORDER)
    Path("fixed").touch()
    with agent(other.answer) as other_fake:
        assert (run(other_fake, "--", FAILS_AT_WEB), take_upgraded()) == (0, ORDER)
        assert run(other_fake, "--", "true") == 0
    cluster.ids["server-2"] = "replaced"
    assert (run(fake, "--", FAILS_AT_WEB), take_upgraded()) == (0, ["web"])
    assert not Path(upgrade.PROGRESS_FILE).exists()


def test_progress_that_another_cluster_records_meanwhile_is_kept(fake: FakeAgent) -> None:
    other = Cluster()
    other.datacenter = "dc2"
    with agent(other.answer) as other_fake:
        assert (run(other_fake, "--", FAILS_AT_WEB), take_upgraded()) == (1, ORDER)
        Path(upgrade.PROGRESS_FILE).rename("later")
        assert run(fake, "--", f"test ! -e later || mv later {upgrade.PROGRESS_FILE}") == 0
        assert (run(other_fake, "--", FAILS_AT_WEB), take_upgraded()) == (1, ["web"])


def test_nothing_is_upgraded_while_a_node_is_unreachable(
    cluster: Cluster, fake: FakeAgent, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.silent = {"web"}
    assert run(fake, "--", "touch done.$NODE") == 1
    assert "cannot upgrade server-2 while web is not responding" in capsys.readouterr().err
    assert not list(tmp_path.glob("done.*"))


@pytest.mark.parametrize(
    "words", [("--", "touch done"), ("-node", "server-2", "--", "touch done"), ("-dry-run",), ("-finalize",)]
)
@pytest.mark.parametrize(("old", "has_failed"), [("0.14.0", False), ("0.9.0", True)])
def test_nothing_happens_beside_a_member_older_than_the_previous_release(
    cluster: Cluster, fake: FakeAgent, capsys: pytest.CaptureFixture[str], words: Any, old: str, has_failed: bool
) -> None:
    cluster.versions["web"] = old
    cluster.silent = {"web"} if has_failed else set()
    assert run(fake, *words) == 1
    out, err = capsys.readouterr()
    assert f"these members are older: web ({old}). " in err
    assert "Nothing was changed. Stop the proxies, agents and servers" in err
    assert ("lictor force-leave" in err) == has_failed
    assert (out, list(Path().iterdir())) == ("", [])


def test_a_dry_run_cannot_begin_at_an_older_release(fake: FakeAgent, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(fake, "-dry-run", "-from", "0.14") == 1
    assert "rolling-upgrade.md#upgrade-from-an-older-release" in capsys.readouterr().err


def test_a_newly_failing_check_stops_the_upgrade(
    cluster: Cluster, fake: FakeAgent, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.critical = {"old": "server-2"}
    answer = cluster.answer

    def after(number: int, path: str) -> tuple[int, bytes]:
        if Path("upgraded").exists():
            cluster.critical["new"] = "server-2"
        return answer(number, path)

    fake.script = after
    assert run(fake, "-within", "10ms", "--", "touch upgraded") == 1
    assert "check new of server-2 is critical: down" in capsys.readouterr().err


def preview_of(replies: dict[str, Any], capsys: pytest.CaptureFixture[str], cluster: Cluster, *flags: str) -> str:
    def answer(number: int, path: str) -> Any:
        reply = replies.get(path.partition("?")[0])
        return (
            cluster.answer(number, path)
            if reply is None
            else reply
            if isinstance(reply, tuple)
            else (200, json.dumps(reply).encode())
        )

    with agent(answer) as fake:
        assert run(fake, "-dry-run", *flags) == 0
    return capsys.readouterr().out


@pytest.mark.parametrize(
    "reply", [(403, b"Permission denied"), (200, b"[]", {"X-Consul-Results-Filtered-By-ACLs": "true"})]
)
def test_a_dry_run_says_what_it_could_not_read(
    reply: Any, cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert "No object behaves differently" in preview_of({}, capsys, cluster)
    out = preview_of({"/v1/config/mesh": reply}, capsys, cluster)
    assert ("Not everything was checked" in out, "No object behaves differently" in out) == (True, False)


def test_a_dry_run_gives_no_all_clear_for_proxies_behind_upgraded_agents(capsys: pytest.CaptureFixture[str]) -> None:
    cluster = Cluster()
    members = [row | {"Tags": row["Tags"] | {"lictor": LICTOR_VERSION}} for row in cluster.found("/v1/agent/members")]
    replies = {"/v1/agent/members": members}
    out = preview_of(replies, capsys, cluster)
    assert ("name it with -from VERSION" in out, "behave" in out, NOTES[0] in out) == (True, False, False)
    assert NOTES[0] in preview_of(replies, capsys, cluster, "-from", PREVIOUS_RELEASE)
    assert main(["upgrade", "-dry-run", "-from", "99.0"]) == 2


JWT = {"Providers": [{"Name": "login"}]}
RESTRICTING = {
    "/v1/connect/intentions": [
        {"ID": "1", "SourceName": "web", "DestinationName": "api", "Permissions": [
            {"Action": "allow", "HTTP": {"PathExact": "/admin.css"}},
            {"Action": "deny", "HTTP": {"PathPrefix": "/admin/"}},
            {"Action": "allow", "HTTP": {"PathRegex": "/orders/[0-9]+", "Methods": ["GET"]}, "JWT": JWT},
            {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
        ]},
        {"ID": "2", "SourceName": "*", "DestinationName": "api", "Permissions": [
            {"Action": "allow", "HTTP": {"PathPrefix": "/public/"}},
            {"Action": "deny", "HTTP": {"PathPrefix": "/admin/"}},
        ]},
    ],
}  # fmt: skip
PROTECTING = {
    "/v1/config/api-gateway": [listeners("") | {"Status": {}, "ModifyIndex": 1}],
    "/v1/config/http-route": [
        route(
            rule("/admin/", "api", JWT=JWT),
            {"Matches": [{"Path": {"Match": "exact", "Value": "/admin.css"}}], "Services": [{"Name": "api"}]},
            rule("/other/", "other", JWT=JWT),
            rule("/", "api"),
        )
    ],
}
HARMLESS = [("GET", path) for path in ("/admin.css", "/administrator", "/orders/{n}", "/Other/a")]


def affected(replies: dict[str, Any], capsys: pytest.CaptureFixture[str], *pairs: Any, **seen: Any) -> list[str]:
    out = preview_of(replies | {"/v1/mesh/seen": {"Pairs": pairs, **seen}}, capsys, Cluster())
    return [line for line in out.splitlines() if line.startswith("- ")]


def test_a_dry_run_names_the_recorded_calls_that_are_other_spellings(capsys: pytest.CaptureFixture[str]) -> None:
    calls = pair("web", "api", *HARMLESS, ("GET", "/admin.js"), ("GET", "/orders/{n}.json"))
    assert affected(RESTRICTING, capsys, calls, pair("cart", "api", ("GET", "/Admin/a"))) == [
        "- intention web => api: GET /admin.js from web will be denied, as another spelling of permission 2 "
        "(/admin/*)",
        "- intention web => api: GET /orders/{n}.json from web will need a JWT, as another spelling of permission 3 "
        "(GET ~/orders/[0-9]+)",
    ]
    calls = pair("web", "api", *HARMLESS, ("GET", "/admin.js"), ("GET", "/admin/keys"))
    assert affected(PROTECTING, capsys, calls) == [
        "- http-route site: GET /admin.js through web will be restricted, as another spelling of rule 1 (/admin/*)"
    ]
    assert affected(RESTRICTING | PROTECTING, capsys, pair("web", "api", *HARMLESS)) == []


@pytest.mark.parametrize(
    ("pairs", "seen"),
    [
        ([], {}),
        ([pair("web", "api")], {}),
        ([pair("web", "api", *HARMLESS, ("", ""))], {}),
        ([pair("web", "api", *HARMLESS)], {"Uncounted": ["api"]}),
        ([pair("web", "api", *HARMLESS)], {"Silent": ["host-1"]}),
    ],
)
def test_a_dry_run_names_the_rules_where_paths_are_unknown(
    pairs: list[Any], seen: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    lines = affected(RESTRICTING | PROTECTING, capsys, *pairs, **seen)
    assert [line.partition(" will also restrict other spellings")[0] for line in lines] == [
        "- http-route site: rule 1 (/admin/*)",
        "- intention web => api: permission 2 (/admin/*)",
        "- intention web => api: permission 3 (GET ~/orders/[0-9]+)",
    ]
