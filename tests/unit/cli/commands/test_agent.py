"""The startup modes of ``lictor agent``, and Consul's flags."""

from pathlib import Path

import pytest

from cli.commands.agent.command import FLAGS, run
from cli.commands.agent.consul import configuration, ignored_files
from cli.main import main
from cli.terminal.agent_flags import SUFFIXES
from cli.terminal.flags import Args, Command, parse
from cli.terminal.input.files import files_in


def typed(*argv: str) -> Args:
    return parse(Command("", run, FLAGS), "agent", argv)


def test_flags_override_files_and_their_list_items_come_first(tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text('datacenter = "file"\nretry_join = ["10.0.0.2"]\nports { http = 1 }\n')
    (tmp_path / "b.json").write_text('{"ports": {"dns": 2}}')
    (tmp_path / "notes.txt").write_text("not read")
    args = typed("-config-dir", str(tmp_path), "-retry-join", "10.0.0.1", "-datacenter=flag", "-https-port=-1",
                 "-node-meta", "rack:a", "-hcl", "ports { dns = 3 }", "-server")  # fmt: skip
    assert configuration(args) == {
        "retry_join": ["10.0.0.1", "10.0.0.2"],
        "datacenter": "flag",
        "ports": {"http": 1, "dns": 3, "https": -1},
        "node_meta": {"rack": "a"},
        "server": True,
    }


def test_directories_are_read_in_name_order(tmp_path: Path) -> None:
    for name in ("b.json", "a.hcl", "notes.txt"):
        (tmp_path / name).write_text("")
    assert [file.name for file in files_in(tmp_path, SUFFIXES)] == ["a.hcl", "b.json"]


@pytest.mark.parametrize(
    ("argv", "said"),
    [
        (["-config", "cluster.toml", "-node", "a", "-server"], "-server cannot be used here"),
        (["-config", "cluster.toml"], "-node is missing"),
        (["-join", "10.0.0.1", "-token-file", "x"], "HOST:PORT"),
        (["-token-file", "x", "-join", "10.0.0.1:8300", "-encrypt", "x"], "-encrypt cannot be used here"),
        (["-hcl", "x ="], "-hcl is not valid HCL"),
        (["-dev", "-client", "nowhere"], "client_addr: 'nowhere' is not an IP address"),
    ],
)
def test_conflicting_options_are_reported(argv: list[str], said: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["agent", *argv]) != 0
    assert said in capsys.readouterr().err


def test_a_missing_or_unreadable_file_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    secret, loop = tmp_path / "conf" / "acl.hcl", tmp_path / "conf" / "loop.json"
    secret.parent.mkdir()
    secret.symlink_to("/not/mounted/yet/acl.hcl")
    (tmp_path / "conf" / ".#agent.json").symlink_to("editor@host.1")  # Emacs marks an open file so
    missing = [tmp_path / name for name in ("missing.d", "missing.hcl", "missing.conf")]
    for named, unread in ((secret.parent, secret), *((path, path) for path in missing)):
        assert main(["agent", "-dev", "-config-dir", str(named)]) == 2
        assert f"cannot read {unread}: No such file" in capsys.readouterr().err
    assert main(["validate", str(secret.parent)]) == 1
    assert str(secret) in capsys.readouterr().err
    secret.unlink()
    loop.symlink_to(loop)
    assert main(["apply", str(loop.parent)]) == 2
    assert f"cannot read {loop}: Too many levels" in capsys.readouterr().err


def test_an_unknown_extension_is_detected_from_the_content(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    agent, cluster = tmp_path / "agent.conf", tmp_path / "cluster.conf"
    agent.write_text('datacenter = "far"\nlog_level = "lowd"\n')
    cluster.write_text('[nodes.a]\nrole = "server"\n')
    assert main(["agent", "-dev", "-config-file", str(agent)]) == 1
    assert "log_level: must be one of" in capsys.readouterr().err
    assert main(["agent", "-config", str(cluster), "-node", "b"]) == 1
    assert "nodes.b: not in this file" in capsys.readouterr().err


def test_other_files_in_the_configuration_directory_are_reported(tmp_path: Path) -> None:
    for name in ("a.json", "b.json.off", "README"):
        (tmp_path / name).write_text("{}")
    assert [file.name for file in ignored_files(typed("-config-dir", str(tmp_path)))] == ["README", "b.json.off"]
    assert not ignored_files(typed("-config-dir", str(tmp_path), "-config-format", "json"))
