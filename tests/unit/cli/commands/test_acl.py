"""``lictor acl``: token sources, and how flags map to requests."""

from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.commands.acl.rows import changed_links, links, resolve_id_prefix
from cli.errors import UsageError, UserFacingError
from cli.terminal.flags import Args
from cli.terminal.input.files import resolve_text_argument


def args(**values: Any) -> Args:
    return Args({name.replace("_", "-"): value for name, value in values.items()}, [], [])


@pytest.mark.parametrize(
    ("typed", "environment", "expected"),
    [
        ({}, {}, ""),
        ({}, {"CONSUL_HTTP_TOKEN": "env"}, "env"),
        ({}, {"CONSUL_HTTP_TOKEN": "consul", "LICTOR_HTTP_TOKEN": "lictor"}, "lictor"),
        ({"token": "typed"}, {"CONSUL_HTTP_TOKEN": "env", "CONSUL_HTTP_TOKEN_FILE": "FILE"}, "typed"),
        ({"token_file": "FILE"}, {"CONSUL_HTTP_TOKEN": "env"}, "filed"),
        ({}, {"CONSUL_HTTP_TOKEN_FILE": "FILE"}, "filed"),
        ({}, {"CONSUL_HTTP_TOKEN": "env", "CONSUL_HTTP_TOKEN_FILE": "FILE"}, "env"),
    ],
)
def test_flags_override_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, typed: dict[str, str], environment: dict[str, str], expected: str
) -> None:
    file = tmp_path / "token"
    file.write_text("filed\n")
    for name in ("TOKEN", "TOKEN_FILE"):
        for product in ("LICTOR", "CONSUL"):
            monkeypatch.delenv(f"{product}_HTTP_{name}", raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, str(file) if value == "FILE" else value)
    given = {name: str(file) if value == "FILE" else value for name, value in typed.items()}
    assert Api.of(args(**given)).token == expected


def test_token_and_token_file_conflict_and_a_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="mutually exclusive"):
        Api.of(args(token="a", token_file="b"))
    with pytest.raises(UserFacingError, match="nowhere"):
        Api.of(args(token_file=str(tmp_path / "nowhere")))


def test_flags_become_links() -> None:
    given = args(
        policy_name=["a"],
        policy_id=["1"],
        role_name=["r"],
        service_identity=["web", "db:dc1,dc2"],
        node_identity=["n:dc1"],
        templated_policy=["builtin/node:n", "builtin/service"],
        var=["name:web"],
    )
    assert links(given) == {
        "Policies": [{"Name": "a"}, {"ID": "1"}],
        "Roles": [{"Name": "r"}],
        "ServiceIdentities": [{"ServiceName": "web"}, {"ServiceName": "db", "Datacenters": ["dc1", "dc2"]}],
        "NodeIdentities": [{"NodeName": "n", "Datacenter": "dc1"}],
        "TemplatedPolicies": [
            {"TemplateName": "builtin/node", "TemplateVariables": {"name": "n"}},
            {"TemplateName": "builtin/service", "TemplateVariables": {"name": "web"}},
        ],
    }
    with pytest.raises(UsageError, match="NAME:VALUE"):
        links(args(templated_policy=["builtin/service"], var=["web"]))
    with pytest.raises(UsageError, match="NODE:DATACENTER"):
        links(args(node_identity=["n"]))


@pytest.mark.parametrize(
    "text",
    [
        'TemplatedPolicy "builtin/service" { Name = "a" }\nTemplatedPolicy "builtin/service" { Name = "b" }',
        '{"TemplatedPolicy": {"builtin/service": [{"Name": "a"}, {"Name": "b"}]}}',
    ],
)
def test_templated_policies_come_from_a_file(tmp_path: Path, text: str) -> None:
    file = tmp_path / "templates"
    file.write_text(text)
    wanted = [{"TemplateName": "builtin/service", "TemplateVariables": {"name": name}} for name in "ab"]
    assert links(args(templated_policy_file=str(file)))["TemplatedPolicies"] == wanted
    with pytest.raises(UsageError, match="either"):
        links(args(templated_policy_file=str(file), templated_policy=["builtin/dns"]))
    for wrong in (
        "",
        "{}",
        "[]",
        'Policy "x" {}',
        'TemplatedPolicy "x" { Nme = "a" }',
        '{"TemplatedPolicy": 1}',
        "{",
    ):
        file.write_text(wrong)
        with pytest.raises(UsageError, match="templates"):
            links(args(templated_policy_file=str(file)))


def test_an_update_replaces_or_appends_given_fields_and_keeps_the_rest() -> None:
    old = {"Policies": [{"ID": "1", "Name": "a"}], "Roles": [{"ID": "2", "Name": "r"}]}
    changed = changed_links(args(policy_name=["b"], append_role_name=["s"], append_service_identity=["web"]), old)
    assert changed == {
        "Policies": [{"Name": "b"}],
        "Roles": [{"ID": "2", "Name": "r"}, {"Name": "s"}],
        "ServiceIdentities": [{"ServiceName": "web"}],
    }


def test_rules_come_as_text_or_from_a_file(tmp_path: Path) -> None:
    file = tmp_path / "rules.hcl"
    file.write_text('operator = "read"')
    assert resolve_text_argument('acl = "read"') == 'acl = "read"'
    assert resolve_text_argument(f"@{file}") == 'operator = "read"'
    with pytest.raises(UserFacingError, match=r"cannot read"):
        resolve_text_argument(f"@{tmp_path}/nowhere")


def test_an_id_prefix_must_match_exactly_one_token() -> None:
    assert resolve_id_prefix(["abc"], "token", "a") == "abc"
    with pytest.raises(UserFacingError, match="2 ids begin with 'a': use a longer prefix"):
        resolve_id_prefix(["ab", "ac"], "token", "a")
    with pytest.raises(UserFacingError, match="no token has an id"):
        resolve_id_prefix(["b"], "token", "a")
