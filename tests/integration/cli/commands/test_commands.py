"""Commands against a scripted agent: their requests, output and exit codes."""

import base64
import io
import json
import re
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from cli.commands.agent.debug import REDACTED, redacted, redacted_text
from cli.main import main
from tests.support.api.fake_agent import ENFORCED, ENFORCEMENT_PATH, FakeAgent, Reply, agent
from tests.ui import meshes

FILTERED = {"x-consul-results-filtered-by-acls": "true"}  # as a proxy may spell it


def answers(by_path: dict[str, Any], headers: dict[str, str] | None = None) -> Callable[[int, str], Reply]:
    """Return a script that answers each path, without its query, with this JSON."""
    return lambda n, path: (200, json.dumps(by_path[urlsplit(path).path]).encode(), headers or {})


def run(fake: FakeAgent, *typed: str) -> int:
    """Run a command against the agent."""
    marker = typed.index("--") if "--" in typed else len(typed)
    return main([*typed[:marker], "-http-addr", fake.address, "-wait", "300ms", *typed[marker:]])


def asked(fake: FakeAgent, number: int = 0) -> tuple[str, str, list[tuple[str, str]]]:
    """Return (method, path, parameters) of a request."""
    method, url, _ = fake.requests[number]
    return method, urlsplit(url).path, parse_qsl(urlsplit(url).query, keep_blank_values=True)


LISTS: dict[str, tuple[str, Any]] = {
    "members": ("/v1/agent/members", []),
    "services list": ("/v1/agent/services", {}),
    "health": ("/v1/health/state/any", []),
    "catalog nodes": ("/v1/catalog/nodes", []),
    "catalog services": ("/v1/catalog/services", {}),
    "catalog instances web": ("/v1/catalog/service/web", []),
    "session list": ("/v1/session/list", []),
    "intentions list": ("/v1/connect/intentions", []),
    "identity list": ("/v1/connect/revocations", []),
    "acl token list": ("/v1/acl/tokens", []),
}


@pytest.mark.parametrize("typed", LISTS)
def test_a_list_emptied_by_acls_is_an_error(typed: str, capsys: pytest.CaptureFixture[str]) -> None:
    path, nothing = LISTS[typed]
    with agent(answers({path: nothing}, FILTERED)) as fake:
        assert run(fake, *typed.split()) == 1
        printed = capsys.readouterr()
        assert printed.out == ""
        assert "no token was given" in printed.err
        assert run(fake, *typed.split(), "-json") == 0
        printed = capsys.readouterr()
        assert json.loads(printed.out) == nothing
        assert "no token was given" in printed.err


@pytest.mark.parametrize(
    ("typed", "path", "nothing", "said"),
    [
        ("services list", "/v1/agent/services", {}, "the whole cluster's services: lictor catalog services"),
        ("health web", "/v1/health/service/web", [], "Nothing is registered as 'web'"),
        ("health web -passing", "/v1/health/service/web", [], "No instance of 'web' passes its checks"),
        ("catalog instances web", "/v1/catalog/service/web", [], "Nothing is registered as 'web'"),
        ("session list", "/v1/session/list", [], "There are no sessions"),
        ("kv get -keys a/", "/v1/kv/a/", [], "No key begins with 'a/'"),
        ("intentions match web", "/v1/connect/intentions/match", {"web": []}, "No intention has 'web'"),
    ],
)
def test_an_empty_result_says_what_is_missing(
    typed: str, path: str, nothing: Any, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with agent(answers({path: nothing, "/v1/agent/checks": {}})) as fake:
        assert run(fake, *typed.split()) == 0
        printed = capsys.readouterr()
        assert said in printed.err
        assert len(printed.out.splitlines()) <= 1, "scripts read stdout"
        assert run(fake, *typed.split(), "-json") == 0
        printed = capsys.readouterr()
        assert (json.loads(printed.out), printed.err) == (nothing, "")


def test_a_denied_check_is_printed_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    denied = {"Allowed": False, "Reason": "no intention matches"}
    with agent(answers({"/v1/connect/intentions/check": denied})) as fake:
        assert run(fake, "intentions", "check", "web", "api", "-json") == 1
    assert json.loads(capsys.readouterr().out) == denied


def test_all_configuration_entries_are_listed_without_a_kind(capsys: pytest.CaptureFixture[str]) -> None:
    router = {"Kind": "service-router", "Name": "web"}

    def rows(n: int, path: str) -> Reply:
        return 200, json.dumps([router] if urlsplit(path).path.endswith("service-router") else []).encode(), {}

    with agent(rows) as fake:
        assert run(fake, "config", "list") == 0
        assert capsys.readouterr().out == "Kind            Name\nservice-router  web\n"
        assert run(fake, "config", "list", "-json") == 0
        assert json.loads(capsys.readouterr().out) == [router]


def test_the_server_state_includes_server_names(capsys: pytest.CaptureFixture[str]) -> None:
    server = {"ID": "78c3", "Name": "server-1", "Address": "10.0.0.1:8300", "Status": "leader", "Healthy": True}
    row = server | {"NodeStatus": "alive", "StableSince": "2026-01-01T00:00:00Z"}
    state = {"Healthy": True, "FailureTolerance": 0, "Leader": "78c3", "Voters": ["78c3"], "Servers": {"78c3": row}}
    with agent(answers({"/v1/operator/autopilot/state": state})) as fake:
        assert run(fake, "operator", "autopilot", "state") == 0
    out = capsys.readouterr().out
    assert "78c3" not in out
    assert "Voters:            server-1" in out


def test_revoking_an_unknown_identity_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    def reply(number: int, path: str) -> Reply:
        if urlsplit(path).path == ENFORCEMENT_PATH:
            return ENFORCED
        return 200, b"true", {"X-Lictor-Unregistered": "true"} if number == 1 else {}

    with agent(reply) as fake:
        assert run(fake, "identity", "revoke", "-service-id", "wbe-1") == 0
        assert "no instance is registered as 'wbe-1'" in capsys.readouterr().err
        assert run(fake, "identity", "revoke", "-service-id", "web-1") == 0
        assert capsys.readouterr().err == ""


def test_a_server_that_cannot_leave_raft_is_reported_as_still_a_member(capsys: pytest.CaptureFixture[str]) -> None:
    with agent(answers({"/v1/agent/leave": None}, {"X-Lictor-Still-Member": "no leader"})) as fake:
        assert run(fake, "leave") == 0
        said = capsys.readouterr().err
        assert "no leader" in said
        assert "lictor operator raft remove-peer" in said
    with agent(answers({"/v1/agent/leave": None})) as fake:
        assert run(fake, "leave") == 0
        assert capsys.readouterr().err == ""


def test_an_id_given_as_a_file_suggests_the_flag(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["services", "deregister", "web-1"]) == 2
    assert "lictor services deregister -id web-1" in capsys.readouterr().err


def test_a_join_token_comes_with_the_command_that_uses_it(capsys: pytest.CaptureFixture[str]) -> None:
    made = {"Token": "t", "Role": "client", "ExpirationTime": "soon"}
    with agent(answers({"/v1/operator/join-token": made, "/v1/status/peers": ["10.0.0.1:8300"]})) as fake:
        assert run(fake, "join-token", "create") == 0
    printed = capsys.readouterr()
    assert printed.out == "t\n", "scripts write it into a file"
    assert "lictor agent -join 10.0.0.1:8300 -token-file FILE" in printed.err


def test_a_join_token_lists_the_dns_names_of_the_servers_first(capsys: pytest.CaptureFixture[str]) -> None:
    made = {"Token": "t@10.0.0.1:8300", "Name": "pool", "Role": "client", "ExpirationTime": ""}
    with agent(answers({"/v1/operator/join-token": made})) as fake:
        assert run(fake, "join-token", "create", "-join", "servers.example:8300") == 0
        assert capsys.readouterr().out == "t@servers.example:8300,10.0.0.1:8300\n"
        for wrong in ("servers.example", "a:1,b:2", "a:70000", "exec=/bin/list:1"):
            assert run(fake, "join-token", "create", "-join", wrong) == 2
            assert "-join must be HOST:PORT" in capsys.readouterr().err


def test_disabled_acls_come_with_instructions_to_enable_them(capsys: pytest.CaptureFixture[str]) -> None:
    with agent(lambda n, path: (401, b"ACL support disabled")) as fake:
        assert run(fake, "acl", "token", "list") == 1
    assert "acl_enabled = true" in capsys.readouterr().err


def test_a_partly_filtered_list_says_so(capsys: pytest.CaptureFixture[str]) -> None:
    node = {"Node": "n1", "ID": "0123456789", "Address": "10.0.0.1", "Datacenter": "dc1"}
    with agent(answers({"/v1/catalog/nodes": [node]}, FILTERED)) as fake:
        assert run(fake, "catalog", "nodes", "-token", "abc") == 0
    printed = capsys.readouterr()
    assert printed.out == "Node  ID        Address   DC\nn1    01234567  10.0.0.1  dc1\n"
    assert "the token is not allowed to read some of the results" in printed.err


def test_check_output_cannot_inject_terminal_escapes(capsys: pytest.CaptureFixture[str]) -> None:
    check = {
        "Node": "n\x1b[1m",
        "CheckID": "c",
        "ServiceName": "",
        "Status": "critical",
        "Output": "\x1b[2Jx\r\ny",
    }
    with agent(answers({"/v1/health/state/any": [check]})) as fake:
        assert run(fake, "health") == 0
    out = capsys.readouterr().out
    assert "\x1b" not in out
    assert "\\x1b[2Jx" in out


def test_an_unhealthy_cluster_shows_its_table(capsys: pytest.CaptureFixture[str]) -> None:
    server = {"Name": "s1", "Address": "10.0.0.1:8300", "Leader": True, "Healthy": True, "LastIndex": 7}
    dead = {"Name": "s2", "Address": "10.0.0.2:8300", "Leader": False, "Healthy": False, "LastIndex": 0}
    health = {"Healthy": False, "FailureTolerance": 0, "Servers": [server, dead]}
    with agent(lambda n, path: (429, json.dumps(health).encode())) as fake:
        assert run(fake, "operator", "autopilot", "health") == 1
        assert len(fake.requests) == 1
    out = capsys.readouterr().out
    assert "Healthy:           false" in out
    assert "s2    10.0.0.2:8300  follower  false    0" in out


def test_members_are_filtered_by_status_and_detailed(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [
        {"Name": "a", "Addr": "10.0.0.1", "Port": 8301, "Status": 1, "Tags": {"role": "node", "dc": "dc1"}},
        {"Name": "b", "Addr": "fd00::2", "Port": 8301, "Status": 4, "Tags": {"role": "node", "dc": "dc1"}},
    ]
    with agent(answers({"/v1/agent/members": rows})) as fake:
        assert run(fake, "members", "-status", "fail", "-detailed") == 0
        assert capsys.readouterr().out.splitlines()[1] == "b     fd00::2  failed  dc=dc1,role=node"
        assert run(fake, "members", "-status", "left") == 2
        assert run(fake, "members", "-status", "(") == 2


def test_catalog_flags_become_parameters() -> None:
    with agent(answers({"/v1/catalog/nodes": [], "/v1/catalog/service/web": []})) as fake:
        flags = ["-near", "_agent", "-node-meta", "a=1", "-node-meta", "b=2", "-filter", "Node == x"]
        assert run(fake, "catalog", "nodes", *flags, "-datacenter", "dc2") == 0
        expected = [
            ("near", "_agent"),
            ("node-meta", "a:1"),
            ("node-meta", "b:2"),
            ("filter", "Node == x"),
            ("dc", "dc2"),
        ]
        assert asked(fake) == ("GET", "/v1/catalog/nodes", expected)
        assert run(fake, "catalog", "nodes", "-service", "web", "-stale") == 0
        assert asked(fake, 1) == ("GET", "/v1/catalog/service/web", [("stale", "")])


def test_a_value_that_looks_like_a_flag_can_follow_two_dashes() -> None:
    with agent(answers({"/v1/kv/java": True})) as fake:
        assert run(fake, "kv", "put", "java", "--", "-Xmx512m") == 0
        assert fake.bodies == [b"-Xmx512m"]


def test_keys_are_exported_and_imported(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    value = base64.b64encode(b"\x00\xff").decode()
    rows = [{"Key": "a/b c", "Flags": 42, "Value": value}, {"Key": "a/dir/", "Flags": 0, "Value": None}]
    with agent(lambda n, path: (200, json.dumps(rows).encode() if n == 1 else b"true")) as fake:
        assert run(fake, "kv", "export", "a") == 0
        assert asked(fake) == ("GET", "/v1/kv/a", [("recurse", "")])
        exported = capsys.readouterr().out
        assert json.loads(exported)[0] == {"key": "a/b c", "flags": 42, "value": value}
        (tmp_path / "keys.json").write_text(exported)
        assert run(fake, "kv", "import", "-prefix", "new/", f"@{tmp_path}/keys.json") == 0
        assert [request[1] for request in fake.requests[1:]] == ["/v1/txn"]
        assert json.loads(fake.bodies[1]) == [
            {"KV": {"Verb": "set", "Key": "new/a/b c", "Flags": 42, "Value": value}},
            {"KV": {"Verb": "set", "Key": "new/a/dir/", "Flags": 0, "Value": ""}},
        ]


def test_an_import_writes_single_keys_if_a_transaction_is_too_large(capsys: pytest.CaptureFixture[str]) -> None:
    data = json.dumps([{"key": key, "value": "eA=="} for key in ("a b", "c", "d")])
    replies = {1: (413, b"too large"), 4: (413, b"Value is too large")}
    with agent(lambda n, path: replies.get(n, (200, b"true"))) as fake:
        assert run(fake, "kv", "import", data) == 1
    assert [path for _, path, _ in fake.requests[:3]] == ["/v1/txn", "/v1/kv/a%20b?flags=0", "/v1/kv/c?flags=0"]
    assert [id.rpartition(":")[2] for _, _, id in fake.requests] == ["1", "1", "2", "3"]
    assert capsys.readouterr().out == "Imported: a b\nImported: c\n"


def test_an_import_sizes_its_transactions_by_bytes() -> None:
    large = base64.b64encode(bytes(60_000)).decode()
    data = json.dumps([{"key": f"k{number}", "value": large if number < 6 else ""} for number in range(100)])
    with agent(lambda n, path: (200, b"{}")) as fake:
        assert run(fake, "kv", "import", data) == 0
    assert [len(json.loads(body)) for body in fake.bodies] == [2, 2, 64, 32]


@pytest.mark.parametrize(
    "data",
    ["{}", "x", '[{"flags": 0}]', '[{"key": "a", "value": "?"}]', '[{"key": "a", "vlaue": ""}]', "[1]", "@nowhere",
     '[{"key": "a", "value": "", "namespace": "team"}]'],
)  # fmt: skip
def test_an_import_is_checked_before_anything_is_written(data: str) -> None:
    with agent(answers({})) as fake:
        assert run(fake, "kv", "import", data) == 2
        assert fake.requests == []


def test_an_event_has_a_payload_and_filters(capsys: pytest.CaptureFixture[str]) -> None:
    with agent(answers({"/v1/event/fire/deploy": {"ID": "e1"}})) as fake:
        assert run(fake, "event", "-name", "deploy", "-service", "web", "-tag", "v2", "now") == 0
        assert asked(fake) == ("PUT", "/v1/event/fire/deploy", [("service", "web"), ("tag", "v2")])
        assert fake.bodies == [b"now"]
        assert capsys.readouterr().out == "Event ID: e1\n"
        assert run(fake, "event", "-name", "deploy", "-tag", "v2") == 2
        assert run(fake, "event", "-name", "deploy", "-node", "(") == 2


def test_maintenance(capsys: pytest.CaptureFixture[str]) -> None:
    check = {"CheckID": "_service_maintenance:web", "ServiceID": "web", "Node": "n1", "Notes": "why\x1b"}
    with agent(
        lambda n, path: (200, json.dumps({"x": check}).encode() if path == "/v1/agent/checks" else b"")
    ) as fake:
        assert run(fake, "maint", "-enable", "-service", "web", "-reason", "disk full") == 0
        params = [("enable", "true"), ("reason", "disk full")]
        assert asked(fake, 1) == ("PUT", "/v1/agent/service/maintenance/web", params)
        assert run(fake, "maint", "-disable") == 0
        assert asked(fake, -2) == ("PUT", "/v1/agent/maintenance", [("enable", "false")])
        assert run(fake, "maint") == 0
        assert "  ID:     web\n  Reason: why\\x1b\n" in capsys.readouterr().out
        for wrong in (["-enable", "-disable"], ["-reason", "x"], ["-service", "web"]):
            assert run(fake, "maint", *wrong) == 2


def test_join_confirms_members_and_refuses_others(capsys: pytest.CaptureFixture[str]) -> None:
    members = [{"Name": "s1", "Addr": "127.0.0.1", "Status": 1}]
    with agent(lambda n, path: (200, json.dumps(members).encode())) as fake:
        assert run(fake, "join", "127.0.0.1:8301") == 0
        assert run(fake, "join", "127.0.0.9") == 1
        assert "127.0.0.9" in capsys.readouterr().err


def test_a_watch_prints_once_or_runs_a_program_on_each_change(
    capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    def script(n: int, path: str) -> Reply:
        states = {1: (5, ["a"]), 2: (5, ["a"]), 3: (5, ["a"]), 4: (9, ["b"])}
        index, tags = states.get(n, (9, ["b"]))
        return 200, json.dumps({"web": tags}).encode(), {"X-Consul-Index": str(index)}

    with agent(script) as fake:
        assert run(fake, "watch", "-type", "services") == 0
        assert json.loads(capfd.readouterr().out) == {"web": ["a"]}
        program = (
            "import json, os, sys; state = json.load(sys.stdin);"
            "print(os.environ['CONSUL_INDEX'], state, flush=True); sys.exit(state != {'web': ['a']})"
        )
        (tmp_path / "handler.py").write_text(program)
        assert run(fake, "watch", "-type", "services", "--", sys.executable, str(tmp_path / "handler.py")) == 1
        printed = capfd.readouterr()
        assert printed.out.splitlines() == ["5 {'web': ['a']}", "9 {'web': ['b']}"]
        assert "failed with exit code 1" in printed.err
        assert ("index", "5") in asked(fake, 2)[2]


def test_a_local_instance_is_watched_by_its_hash(capfd: pytest.CaptureFixture[str]) -> None:
    def script(n: int, path: str) -> Reply:
        port = min(n, 2)
        return 200, json.dumps({"Port": port}).encode(), {"X-Consul-ContentHash": f"h{port}"}

    with agent(script) as fake:
        watched = ["watch", "-type", "agent_service", "-service-id", "web"]
        assert run(fake, *watched, "--", "sh", "-c", 'read -r row; echo "$row"; [ "$row" = \'{"Port": 1}\' ]') == 1
        assert capfd.readouterr().out.splitlines() == ['{"Port": 1}', '{"Port": 2}']
        assert asked(fake, 1) == ("GET", "/v1/agent/service/web", [("hash", "h1"), ("wait", "50s")])


def test_a_watch_of_a_missing_key_begins_with_null(capfd: pytest.CaptureFixture[str]) -> None:
    def script(n: int, path: str) -> Reply:
        return (404, b"", {"X-Consul-Index": "5"}) if n < 3 else (200, b'[{"Key": "a"}]', {"X-Consul-Index": "6"})

    with agent(script) as fake:
        assert run(fake, "watch", "-type", "key", "-key", "a") == 0
        assert capfd.readouterr().out == "null\n"
        assert (
            run(
                fake,
                "watch",
                "-type",
                "key",
                "-key",
                "a",
                "--",
                "sh",
                "-c",
                "read -r row; echo $row; [ $row = null ]",
            )
            == 1
        )
        assert capfd.readouterr().out.splitlines() == ["null", '{"Key": "a"}']


@pytest.mark.parametrize(
    "wrong", [["-type", "x"], ["-type", "key"], ["-type", "nodes", "-key", "a"], ["-type", "service", "-state", "x"]]
)
def test_a_watch_refuses_flags_of_other_types(wrong: list[str]) -> None:
    assert main(["watch", *wrong]) == 2


def test_services_are_registered_from_hcl_and_capitalised_json(tmp_path: Path) -> None:
    (tmp_path / "web.hcl").write_text(
        'service {\n  name = "web"\n  port = 80\n  check { tcp = "a:1" }\n  check {\n    ttl = "10s"\n  }\n}\n'
        'service {\n  name = "api"\n  connect { sidecar_service {} }\n}\n'
    )
    (tmp_path / "db.json").write_text('\ufeff{"Service": {"Name": "db", "Port": 5432}}')
    with agent(lambda n, path: (200, b"")) as fake:
        assert run(fake, "services", "register", str(tmp_path / "web.hcl"), str(tmp_path / "db.json")) == 0
        web, api, db = (json.loads(body) for body in fake.bodies if body)
        assert web == {"name": "web", "port": 80, "Checks": [{"tcp": "a:1"}, {"ttl": "10s"}]}
        assert api["connect"] == {"sidecar_service": {}}
        assert db == {"Name": "db", "Port": 5432}


def test_debug_collects_without_secrets(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    secret = "5b1d0f0a-0000-4000-8000-c0ffee000000"

    def script(n: int, path: str) -> Reply:
        if path.startswith("/v1/agent/monitor"):
            return 200, f"token={secret} used\n".encode()
        if path.startswith("/v1/operator/raft"):
            return 403, b"Permission denied"
        if path.startswith("/v1/agent/metrics"):
            return 200, b"up 1"
        return 200, json.dumps({"Config": {"Encrypt": "k3y", "Node": "n1"}, "Note": secret}).encode()

    with agent(script) as fake:
        output = str(tmp_path / "found")
        assert run(fake, "debug", "-duration", "0s", "-output", output, "-token", secret) == 1
        assert "Skipped raft: Permission denied" in capsys.readouterr().err
        assert run(fake, "debug", "-duration", "0s", "-output", output) == 2
    archive = Path(f"{output}.tar.gz")
    assert archive.stat().st_mode & 0o777 == 0o600
    with tarfile.open(archive) as tar:
        content = {name: tar.extractfile(name).read().decode() for name in tar.getnames()}  # type: ignore[union-attr]
    assert json.loads(content["found/agent.json"])["Config"] == {"Encrypt": REDACTED, "Node": "n1"}
    assert content["found/metrics-000.prom"] == "up 1\n"
    assert "raft" in json.loads(content["found/index.json"])["Missing"]
    assert not any(secret in text or "k3y" in text for text in content.values())


@pytest.mark.parametrize(
    "text",
    [
        "-----BEGIN EC PRIVATE KEY-----\nhush\n-----END EC PRIVATE KEY-----",
        "-----BEGIN PRIVATE KEY-----\nhush, and cut off",
        "GET /v1/kv/a?token=hush&x=1",
        "Authorization: Bearer hush",
        "https://me:hush@host/",
        'password = "hush"',
    ],
)
def test_secrets_in_texts_are_hidden(text: str) -> None:
    assert "hush" not in redacted_text(f"before {text} after")
    assert "hush" not in json.dumps(redacted({"a": [text]}))


def test_validate_reports_each_problem_in_each_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    good = {
        "cluster.toml": '[nodes.s]\nrole = "server"\n',
        "web.hcl": 'service { name = "web" port = 80 }',
        "split.json": '{"Kind": "service-defaults", "Name": "web", "Protocol": "http"}',
    }
    for name, text in good.items():
        (tmp_path / name).write_text(text)
    assert main(["validate", str(tmp_path)]) == 0
    assert capsys.readouterr().out == "Configuration is valid!\n"
    bad = {
        "a.toml": '[nodes.s]\nrole = "king"\n',
        "b.json": '{"service": {"name": "web", "port": 70000}}',
        "c.json": '{"Kind": "service-defaults", "Name": "web", "Protcol": "http"}',
        "d.json": '{"service": {"name": "web", "check": {"http": "http://a/", "ttl": "1s"}}}',
        "e.hcl": "service {",
    }
    for name, text in bad.items():
        (tmp_path / name).write_text(text)
    assert main(["validate", "-quiet", str(tmp_path)]) == 1
    problems = capsys.readouterr().err
    assert [name for name in (*good, *bad) if str(tmp_path / name) in problems] == list(bad)


def test_an_unexpected_error_is_one_line_without_its_text(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def broken(*args: object) -> None:
        raise RuntimeError("the token is abc")

    monkeypatch.delenv("LICTOR_TRACEBACK", raising=False)
    monkeypatch.setattr("cli.commands.version.is_compiled", broken)
    assert main(["version"]) == 1
    printed = capsys.readouterr().err
    assert "RuntimeError at test_commands.py" in printed
    assert "abc" not in printed
    assert len(printed.splitlines()) == 1


def test_a_terminal_that_is_not_utf8_gets_escapes(monkeypatch: pytest.MonkeyPatch) -> None:
    buffer = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(buffer, encoding="ascii"))
    with agent(answers({"/v1/catalog/datacenters": ["süd"]})) as fake:
        assert run(fake, "catalog", "datacenters") == 0
    assert buffer.getvalue() == b"s\\xfcd\n"


def test_instance_health_includes_its_sidecar(capsys: pytest.CaptureFixture[str]) -> None:
    def row(id: str, **proxy: str) -> dict[str, Any]:
        return {"ID": id, "Service": "db", "Address": "", "Port": 5432, "Proxy": proxy}

    node = {"Node": "n1", "Address": "10.0.0.1"}
    well = {"Name": "app", "Status": "passing", "Output": ""}
    ended = {"Name": "Sidecar Stream", "Status": "critical", "Output": "the sidecar has disconnected"}
    paths = {
        "/v1/health/service/db": [{"Node": node, "Service": row("db-1"), "Checks": [well]}],
        "/v1/health/connect/db": [
            {"Node": node, "Service": row("db-1-sidecar-proxy", DestinationServiceID="db-1"), "Checks": [ended]}
        ],
    }
    with agent(answers(paths)) as fake:
        assert run(fake, "health", "db") == 0
        assert re.search(r"db-1 .* critical +Sidecar Stream: the sidecar has disconnected", capsys.readouterr().out)
        assert run(fake, "health", "-passing", "db") == 0
        assert "No instance of 'db' passes its checks" in capsys.readouterr().err


TROUBLE = {
    "Cause": "errors", "Level": 0, "Text": "90 % of the calls to db end in errors", "Remedy": "see its log",
    "Service": "db", "Source": "", "Node": "", "Callers": ["web"], "FailingPerSecond": 9.0,
}  # fmt: skip


def test_status_lists_problems_by_severity(capsys: pytest.CaptureFixture[str]) -> None:
    found = {"Servers": 3, "Agents": 1, "Services": 2, "Sidecars": 0, "Troubles": [TROUBLE], "Healthy": False}
    paths = {
        "/v1/status/leader": "10.0.0.1:8300",
        "/v1/status/peers": ["10.0.0.1:8300"],
        "/v1/mesh/status": found,
    }
    with agent(answers(paths)) as fake:
        assert run(fake, "status") == 0
        assert capsys.readouterr().out.splitlines()[2:] == [
            "3 servers, 1 client agent, 2 services, 0 sidecars",
            "- 90 % of the calls to db end in errors",
            "  To fix it: see its log",
        ]
        assert run(fake, "status", "-json") == 0
        released = {"Leader": "10.0.0.1:8300", "Peers": ["10.0.0.1:8300"]}
        assert json.loads(capsys.readouterr().out) == released | found
    with agent(answers(paths | {"/v1/mesh/status": found | {"Troubles": [], "Healthy": True}})) as fake:
        assert run(fake, "status") == 0
        assert capsys.readouterr().out.splitlines()[3:] == ["All is well."]


@pytest.mark.parametrize(
    ("levels", "healthy", "check", "strict"),
    [([], True, 0, 0), ([3], True, 0, 1), ([0], False, 1, 1), ([], False, 1, 1)],
)
def test_strict_status_fails_on_warnings_too(levels: list[int], healthy: bool, check: int, strict: int) -> None:
    found = {"Healthy": healthy, "Troubles": [{"Level": level} for level in levels]}
    paths = {"/v1/status/leader": "10.0.0.1:8300", "/v1/status/peers": [], "/v1/mesh/status": found}
    with agent(answers(paths)) as fake:
        assert run(fake, "status", "-json", "-check") == check
        assert run(fake, "status", "-json", "-check", "-strict") == strict
        assert run(fake, "status", "-json", "-strict") == strict


def test_a_service_is_shown_with_its_calls_and_problems(capsys: pytest.CaptureFixture[str]) -> None:
    row = {"ID": "db-1", "Service": "db", "Address": "", "Port": 5432}
    instance = {"Node": {"Node": "n1", "Address": "10.0.0.1"}, "Service": row, "Checks": []}
    pairs = [meshes.pair("web", "db", 10.0, errors=9.0), meshes.pair("db", "log", 2.0), meshes.pair("a", "b", 1.0)]
    paths = {
        "/v1/health/service/db": [instance],
        "/v1/health/service/nobody": [],
        "/v1/health/connect/db": [],
        "/v1/config/service-defaults/db": {},
        "/v1/config/proxy-defaults/global": {"Config": {"protocol": "http"}},
        "/v1/mesh/status": {"Troubles": [TROUBLE]},
        "/v1/mesh/traffic": meshes.traffic(pairs),
    }
    with agent(answers(paths)) as fake:
        assert run(fake, "services", "show", "db") == 0
        lines = capsys.readouterr().out.splitlines()
        assert lines[:3] == [
            "db: 1 instance, protocol http",
            "- 90 % of the calls to db end in errors",
            "  To fix it: see its log",
        ]
        assert [line.split()[0] for line in lines if "%" in line[2:] or "measured" in line] == ["-", "web", "log"]
        assert next(line for line in lines if line.startswith("log")).split()[2:4] == ["not", "measured"]
        assert run(fake, "services", "show", "nobody") == 1


@pytest.mark.parametrize("headers", [FILTERED, {"X-Lictor-Results-Restricted": "all"}, {}])
@pytest.mark.parametrize("flags", [(), ("-json",)])
def test_simulate_warns_if_acls_hide_calls(
    capsys: pytest.CaptureFixture[str], headers: dict[str, str], flags: tuple[str, ...]
) -> None:
    paths = {"/v1/mesh/traffic": {}, "/v1/connect/intentions": [], "/v1/mesh/simulate": []}
    sent = headers | {"X-Lictor-Calls-Since": "all", "X-Lictor-Entries-Judged": "true"}
    with agent(lambda n, path: answers(paths, sent if "simulate" in path else {})(n, path)) as fake:
        assert run(fake, "intentions", "simulate", "-default", "deny", *flags) == 0
    out, err = capsys.readouterr()
    assert ("the result may be incomplete" in err) == bool(headers)
    assert ("No observed call" in out) == (not headers and not flags)


def test_simulate_refuses_an_agent_that_is_too_old(capsys: pytest.CaptureFixture[str]) -> None:
    with agent(answers({"/v1/mesh/traffic": {}, "/v1/connect/intentions": [], "/v1/mesh/simulate": []}, {})) as fake:
        assert run(fake, "intentions", "simulate", "-default", "deny") == 1
    out, err = capsys.readouterr()
    assert (out, "Lictor before 0.15.0" in err) == ("", True)
