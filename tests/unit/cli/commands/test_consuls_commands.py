"""Consul's commands: how they behave in Lictor, or why they are unsupported."""

import json
import sys
from pathlib import Path

import pytest

from cli.command_table import TOP_LEVEL_COMMANDS, load
from cli.commands.connect.proxy import entry_from_flags, proxy
from cli.commands.members.rtt import distance_s
from cli.errors import UsageError
from cli.main import main
from cli.terminal.flags import Args, parse
from cli.terminal.unsupported import COMMANDS
from tests.support.api.fake_agent import ENFORCED, ENFORCEMENT_PATH, Reply, agent

VEC = [0.0] * 8


def coordinate(node: str, **of: float) -> dict[str, object]:
    coord = {"Vec": [of.get("x", 0.0), *VEC[1:]], "Error": of.get("error", 0.2), "Height": 0.001,
             "Adjustment": of.get("adjustment", 0.0)}  # fmt: skip
    return {"Node": node, "Segment": "", "Coord": coord}


@pytest.mark.parametrize("name", COMMANDS)
def test_unsupported_commands_explain_why_in_one_line(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    for more in ([], ["-help"], ["-list"]):
        assert main([*name.split(), *more]) == 1
        printed = capsys.readouterr()
        assert printed.err == f"Error: lictor {name} is not supported: {COMMANDS[name]}\n"


def test_no_command_is_both_supported_and_unsupported() -> None:
    there = {name for word in TOP_LEVEL_COMMANDS for name in load(word)} | set(TOP_LEVEL_COMMANDS)
    assert not there & COMMANDS.keys()


def test_unsupported_consul_flags_explain_why(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["members", "-segment", "alpha"]) == 2
    assert "-segment is not supported: there are no network segments" in capsys.readouterr().err
    assert main(["acl", "token", "create", "-from-token", "t"]) == 2
    assert "-from-token is not supported: legacy tokens" in capsys.readouterr().err


def test_members_uses_consuls_columns_when_invoked_as_consul(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    tags = {"role": "consul", "dc": "dc1", "build": "1.20.0:lictor", "vsn": "2"}
    rows = [
        {"Name": "a", "Addr": "10.0.0.1", "Port": 8300, "Status": 1, "Tags": tags},
        {"Name": "b", "Addr": "fd00::2", "Port": 8301, "Status": 1, "Tags": tags | {"role": "node"}},
    ]
    monkeypatch.setattr(sys, "argv", ["consul"])
    with agent(lambda n, path: (200, json.dumps(rows).encode(), {})) as fake:
        assert main(["members", "-http-addr", fake.address]) == 0
    header, row, client = capsys.readouterr().out.splitlines()
    assert client.split()[1] == "[fd00::2]:8301"
    assert header.split() == ["Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Partition", "Segment"]
    assert row.split() == ["a", "10.0.0.1:8300", "alive", "server", "1.20.0", "2", "dc1", "default", "<all>"]


def test_intentions_and_entries_come_from_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "a.json").write_text('{"SourceName": "web", "DestinationName": "db", "Action": "deny"}')
    (tmp_path / "b.hcl").write_text('Kind = "service-defaults"\nName = "web"')

    def reply(number: int, path: str) -> Reply:
        if path.startswith(ENFORCEMENT_PATH):
            return ENFORCED
        return 200, b"true" if fake.requests[-1][0] == "DELETE" else b"{}"

    with agent(reply) as fake:
        assert main(["intention", "create", "-file", str(tmp_path / "a.json"), "-http-addr", fake.address]) == 0
        assert "Created: web => db (deny)" in capsys.readouterr().out
        assert json.loads(fake.bodies[0]) == {"SourceName": "web", "DestinationName": "db", "action": "deny"}
        asked = len(fake.requests)
        assert main(["config", "delete", "-filename", str(tmp_path / "b.hcl"), "-http-addr", fake.address]) == 0
        deleted = [request[1] for request in fake.requests[asked:] if request[0] == "DELETE"]
        assert deleted == ["/v1/config/service-defaults/web"]


def test_consuls_flag_for_json_output_works_too(capsys: pytest.CaptureFixture[str]) -> None:
    script = {"/v1/acl/policies": []}
    with agent(lambda n, path: (200, json.dumps(script[path]).encode(), {})) as fake:
        for form in (["-format=json"], ["-format", "json"]):
            assert main(["acl", "policy", "list", "-http-addr", fake.address, *form]) == 0
            assert json.loads(capsys.readouterr().out) == []
    assert main(["acl", "policy", "list", "-format=xml"]) == 2
    assert "-format must be json or pretty" in capsys.readouterr().err


def test_rtt_is_the_distance_of_stored_coordinates(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [coordinate("a"), coordinate("B", x=0.008), coordinate("c", error=1.5)]
    answers = {"/v1/coordinate/nodes": rows, "/v1/agent/self": {"Config": {"NodeName": "a"}}}
    with agent(lambda n, path: (200, json.dumps(answers[path]).encode(), {})) as fake:
        assert main(["rtt", "b", "-http-addr", fake.address]) == 0
        assert capsys.readouterr().out == "Estimated b <-> a rtt: 10.000 ms (using LAN coordinates)\n"
        assert main(["rtt", "a", "c", "-http-addr", fake.address]) == 1
        assert "the coordinate of c has never been measured" in capsys.readouterr().err
        assert main(["rtt", "a", "d", "-http-addr", fake.address]) == 1


def test_an_adjustment_that_would_make_the_rtt_negative_is_ignored() -> None:
    one = {"Vec": VEC, "Height": 0.001, "Adjustment": -0.5}
    assert distance_s(one, one) == pytest.approx(0.002)


def typed(*argv: str) -> Args:
    return parse(load("connect")["connect proxy"], "connect proxy", argv)


def test_the_flags_of_consuls_proxy_describe_a_sidecar() -> None:
    args = typed("-service", "web", "-service-addr", "localhost:8080", "-listen", ":20000", "-upstream", "db:5432",
                 "-upstream", "cache:127.0.0.2:6379")  # fmt: skip
    assert entry_from_flags(args) == {
        "name": "web",
        "app_address": "127.0.0.1",
        "port": 8080,
        "public_port": 20000,
        "upstreams": [
            {"name": "db", "bind_address": "127.0.0.1", "bind_port": 5432},
            {"name": "cache", "bind_address": "127.0.0.2", "bind_port": 6379},
        ],
    }
    with pytest.raises(UsageError, match="-upstream must be"):
        entry_from_flags(typed("-service", "web", "-upstream", "db"))


def test_consuls_proxy_selects_its_instance_and_log_level() -> None:
    assert entry_from_flags(typed("-service", "web", "-register", "-register-id", "2"))["id"] == "web-2"
    runs: list[Args] = []
    proxy(lambda args: runs.append(args) or 0, typed("-proxy-id", "web-sidecar-proxy", "-log-level", "DEBUG"))
    assert (runs[0].texts("sidecar-for"), runs[0].boolean("verbose")) == (["web"], True)
    with pytest.raises(UsageError, match="must end in -sidecar-proxy"):
        proxy(lambda args: 0, typed("-proxy-id", "web-proxy"))


@pytest.mark.parametrize(("port", "address"), [(0, "127.0.0.1"), (80, None)])
def test_a_proxy_that_only_makes_calls_does_not_need_its_instances_address(
    port: int, address: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    registration = {"Address": "192.0.2.1", "Port": port}
    monkeypatch.setattr("cli.commands.connect.proxy.fetch_registration", lambda api, instance: registration)

    def connect(args: Args) -> int:
        (entry,) = json.loads(Path(args.text("proxy")).read_text())["services"]
        assert entry.get("public_address") == address
        return 7

    assert proxy(connect, typed("-service", "web", "-upstream", "db:5432")) == 7
