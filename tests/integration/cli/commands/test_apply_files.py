"""Mesh files: three equivalent formats, the diff against a cluster, and the changes that apply it."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.commands.apply.command import require_safe_order
from cli.commands.apply.formats import read_documents, write_document
from cli.commands.apply.state import keys, without_pasted_keys
from cli.errors import UsageError, UserFacingError
from node.api.desired_state.batches import BATCH_ROWS_MAX, separates_related, split_batches
from node.api.desired_state.plan import Change, batch_body, diff_lines, merge_states, plan
from node.api.desired_state.rows import DesiredState, Row, entry_from_api, parse_rows, to_document
from tests.support.api.fake_agent import agent
from tests.support.state.entry_files import HCL

YAML = """
intentions:
  - {source: web, destination: api, action: allow}
  - source: web
    destination: "db:db-1"
    permissions: [{action: allow, http: {path_prefix: /a, methods: [GET]}}]
config_entries:
  - {kind: service-defaults, name: api, protocol: http}
policies:
  - name: readers
    rules: |
      key_prefix "" { policy = "read" }
roles:
  - {name: dev, policies: [readers]}
kv:
  app/timeout: 12:30
  app/bytes: {base64: /w==, flags: 18446744073709551615}
"""


def test_a_certificates_key_is_excluded_from_the_diff_and_not_printed() -> None:
    def row(certificate: str, **more: str) -> Row:
        return Row("inline-certificate", "site", {"Certificate": certificate, **more})

    given = DesiredState([row("a", PrivateKey="-----BEGIN PRIVATE KEY-----\nMHcC")])
    assert plan(given, [row("a")]) == []
    (change,) = plan(given, [row("b")])
    assert batch_body([change])[0]["ConfigEntry"]["PrivateKey"]
    for one in (change, Change(None, given.rows[0])):
        assert "MHcC" not in "".join(diff_lines(one))


def test_server_reported_status_is_excluded_from_the_diff() -> None:
    shown = {"Kind": "api-gateway", "Name": "edge", "ModifyIndex": 7, "Status": {"Conditions": []}}
    assert entry_from_api({**shown, "Listeners": []}).fields == {"Listeners": []}


def _rows(text: str, suffix: str, directory: Path) -> list[Row]:
    file = directory / f"mesh{suffix}"
    file.write_text(text)
    return [row for document in read_documents(str(file)) for row in parse_rows(document, str(file)).rows]


def test_formats_are_equivalent_and_round_trip(tmp_path: Path) -> None:
    rows = _rows(HCL, ".hcl", tmp_path)
    assert len(rows) == 7
    assert _rows(YAML, ".yaml", tmp_path) == rows
    for kind in ("hcl", "yaml", "json"):
        assert _rows(write_document(to_document(rows), kind), f".{kind}", tmp_path) == rows, kind


def test_a_file_may_have_the_name_of_another_format(tmp_path: Path) -> None:
    (tmp_path / "mesh.yaml").write_text('KV { Key = "a" Value = "1" }\n')
    assert read_documents(str(tmp_path / "mesh.yaml")) == [{"KV": {"Key": "a", "Value": "1"}}]


def test_a_redirected_export_uses_the_format_of_the_file_extension(tmp_path: Path) -> None:
    with (
        agent(lambda number, path: (200, b'[{"Key":"a","Value":"MQ==","Flags":0,"ModifyIndex":1}]')) as fake,
        (tmp_path / "mesh.yaml").open("w") as file,
    ):
        command = [sys.executable, "-m", "cli", "export", "kv", "-http-addr", fake.address]
        subprocess.run(command, stdout=file, check=True, timeout=60)
    assert (tmp_path / "mesh.yaml").read_text().startswith("KV:\n")


def test_strings_that_look_like_other_types_stay_strings(tmp_path: Path) -> None:
    texts = [
        "no",
        "1e3",
        "0x1f",
        "2024-01-01",
        "null",
        "~",
        "",
        " a ",
        "a\nb",
        "a\nb\n",
        "EOT\n",
        '"',
        "\\n",
        "é\x07",
        "1_0",
    ]
    rows = [Row("key", f"k/{number}", {"Value": text} if text else {}) for number, text in enumerate(texts)]
    for kind in ("hcl", "yaml", "json"):
        assert _rows(write_document(to_document(rows), kind), f".{kind}", tmp_path) == rows, kind


@pytest.mark.parametrize(
    ("text", "suffix", "words"),
    [
        ('Intentons { Source = "a" }', ".hcl", "Intentons"),
        ('Intentions { Source = "a" Destination = "b" }', ".hcl", "either an Action or Permissions"),
        ('Intentions { Source = "a" Destination = "b" Action = "permit" }', ".hcl", "allow or deny"),
        ('ConfigEntries { Kind = "service-default" Name = "a" }', ".hcl", "service-default"),
        ('ConfigEntries { Kind = "service-defaults" Name = "a" Protocl = "http" }', ".hcl", "Protocl"),
        ("apiVersion: consul.hashicorp.com/v1alpha1\nkind: JWTProvider", ".yaml", "a Kubernetes resource"),
        ("kv: {a: 5}", ".yaml", "must be a quoted string"),
        ("kv: {a: x, a: y}", ".yaml", "given twice"),
        ('{"KV": {"a": "x", "a": "y"}}', ".json", "given twice"),
        ("- a", ".yaml", "must contain an object"),
        ("kv: {a: {value: x, flag: 1}}", ".yaml", "flag"),
    ],
)
def test_invalid_content_is_rejected_by_name(text: str, suffix: str, words: str, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=words):
        _rows(text, suffix, tmp_path)


def _held(kind: str, name: str, fields: dict[str, Any], index: int = 7) -> Row:
    return Row(kind, name, fields, f"id-{name}", index)


def test_the_plan_contains_only_differences() -> None:
    wanted = parse_rows(
        {
            "Intentions": [
                {"Source": "web", "Destination": "api", "Action": "allow"},
                {"Source": "web", "Destination": "db", "Action": "deny"},
            ],
            "KV": {"app/new": "1"},
        },
        "mesh",
    )
    held = [
        _held("intention", "web => api", {"Action": "allow"}),
        _held("intention", "web => db", {"Action": "allow"}),
        _held("intention", "old => db", {"Action": "allow"}),
        _held("key", "app/old", {"Value": "1"}),
        _held("key", "other/old", {"Value": "1"}),
        _held("role", "dev", {}),
    ]
    changes = plan(wanted, held)
    assert [next(diff_lines(one)) for one in changes] == ["~ intention web => db", "+ key app/new"]
    assert list(diff_lines(changes[0]))[1:] == ['    Action: "allow" -> "deny"']
    sent = batch_body(changes)
    assert sent[0]["Intention"] == {
        "ID": "id-web => db", "SourceName": "web", "DestinationName": "db", "Action": "deny",
    }  # fmt: skip
    assert [one["Index"] for one in sent] == [7, 0]
    pruned = [next(diff_lines(one)) for one in plan(wanted, held, prune=True)][2:]
    assert pruned == ["- intention old => db", "- key app/old"], "of the files' kinds, and keys of their folders"


def test_a_service_intentions_entry_covers_all_intentions_of_its_service() -> None:
    entry = {"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "web", "Action": "allow"}]}
    held = [_held("intention", f"old => {name}", {"Action": "allow"}) for name in ("db", "api")]
    changes = plan(parse_rows(entry, "db.hcl"), held)
    assert [next(diff_lines(one)) for one in changes] == ["+ intention web => db", "- intention old => db"]


def test_a_row_in_two_files_is_refused() -> None:
    one = parse_rows({"KV": {"a": "1"}}, "a.hcl")
    with pytest.raises(UsageError, match=r"key a is given twice: in a\.hcl and in b\.hcl"):
        merge_states([("a.hcl", one), ("b.hcl", one)])


def _intention(name: str, action: str) -> Row:
    return Row("intention", name, {"Action": action})


def test_a_few_changes_are_applied_in_one_write() -> None:
    changes = [Change(None, _intention(f"a{number} => b", "allow")) for number in range(100)]
    assert split_batches(changes) == [changes]
    assert split_batches([]) == []


def test_many_changes_are_written_in_parts_that_never_allow_what_the_files_deny() -> None:
    adds = [Change(None, _intention(f"a{n} => b", "deny" if n % 2 else "allow")) for n in range(BATCH_ROWS_MAX * 3)]
    ends = [Change(_intention(f"c{n} => b", "deny" if n % 2 else "allow"), None) for n in range(20)]
    entries = [
        Change(None, Row("service-defaults", f"s{n}", {"Protocol": "http"})) for n in range(BATCH_ROWS_MAX * 2)
    ]
    parts = split_batches([*adds, *entries, *ends])
    assert sorted(map(id, (one for part in parts for one in part))) == sorted(map(id, [*adds, *entries, *ends]))
    together = next(part for part in parts if part[0].row.kind == "service-defaults")
    assert len(together) == len(entries), "entries refer to each other"
    order = [(one.sign, one.row.fields["Action"]) for part in parts for one in part if one.row.kind == "intention"]
    assert list(dict.fromkeys(order)) == [("+", "deny"), ("+", "allow"), ("-", "allow"), ("-", "deny")]
    assert max(len(part) for part in parts if part is not together) <= BATCH_ROWS_MAX


def test_a_split_plan_deletes_routes_together_with_the_change_of_their_gateway() -> None:
    """Otherwise a JWT requirement that moves from a listener to new routes would leave the old routes open."""
    gateway = Row("api-gateway", "edge", {})
    entries = [Change(gateway, gateway), Change(Row("http-route", "old", {}), None)]
    adds = [Change(None, _intention(f"a{n} => b", "allow")) for n in range(BATCH_ROWS_MAX)]
    assert entries in split_batches([*entries, *adds])


PERMISSIONS = {"Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}
JWT = {"Action": "allow", "JWT": {"Providers": [{"Name": "people"}]}}


@pytest.mark.parametrize(
    ("entry", "intention", "fields"),
    [
        (Row("service-defaults", "db", {"Protocol": "tcp"}), "web => db", PERMISSIONS),
        (Row("service-defaults", "db", {"Protocol": "tcp"}), "web => db:db-1", PERMISSIONS),
        (Row("proxy-defaults", "global", {}), "web => db", PERMISSIONS),
        (Row("http-route", "shop", {"Parents": [{"Name": "edge"}]}), "edge => db", {"Action": "allow"}),
        (Row("api-gateway", "edge", {}), "* => db", {"Action": "allow"}),
        (Row("jwt-provider", "people", {}), "web => db", JWT),
    ],
)
def test_a_split_plan_writes_entries_together_with_the_intentions_that_they_affect(entry, intention, fields) -> None:
    related = [
        Change(entry, None),
        Change(Row("intention", intention, fields), _intention(intention, "deny")),
        Change(_intention("other => db", "deny"), None),
    ]
    others = [Change(None, _intention(f"a{n} => b", "allow")) for n in range(BATCH_ROWS_MAX)]
    assert split_batches([*related, *others]) == [others, related]
    assert not separates_related([*related, *others])


def test_a_new_services_entry_goes_first_if_its_intentions_do_not_fit_into_one_transaction() -> None:
    entry = Change(None, Row("service-defaults", "b", {"Protocol": "http"}))
    changes = [entry, *(Change(None, Row("intention", f"a{n} => b", PERMISSIONS)) for n in range(5000))]
    assert split_batches(changes)[0] == [entry]
    assert not separates_related(changes)


def test_a_check_that_moves_from_a_gateway_to_intentions_is_never_absent() -> None:
    together = [
        Change(Row("http-route", "shop", {"Services": ["b"], "JWT": "people"}), Row("http-route", "shop", {})),
        Change(_intention("edge => b", "allow"), Row("intention", "edge => b", PERMISSIONS)),
        Change(_intention("old => b", "allow"), None),
    ]
    denial = Change(_intention("web => b", "allow"), _intention("web => b", "deny"))
    allows = [Change(None, _intention(f"a{n} => b", "allow")) for n in range(9000)]
    changes = [*allows, *together, denial]
    assert split_batches(changes)[:3] == [[denial], together, allows[:BATCH_ROWS_MAX]]
    assert not separates_related(changes)


def test_a_first_large_plan_opens_its_gateways_after_their_intentions() -> None:
    first = [Change(None, Row("service-defaults", "b", {"Protocol": "http"})), Change(None, Row("mesh", "mesh", {}))]
    last = [
        Change(None, Row("api-gateway", "edge", {})),
        Change(None, Row("http-route", "shop", {"Parents": [{"Name": "edge"}], "Services": ["b"]})),
    ]
    changes = [*last, *first, *(Change(None, Row("intention", f"a{n} => b", PERMISSIONS)) for n in range(5000))]
    require_safe_order(changes)
    batches = split_batches(changes)
    assert (batches[0], batches[-1]) == (first, last)


def test_a_plan_that_has_no_safe_order_is_refused() -> None:
    route = Change(None, Row("http-route", "shop", {"Services": ["b"]}))
    changes = [route, *(Change(None, Row("intention", f"a{n} => b", PERMISSIONS)) for n in range(5000))]
    with pytest.raises(UserFacingError, match="Nothing was written"):
        require_safe_order(changes)


def test_a_diff_never_shows_a_private_key() -> None:
    key = "-----BEGIN PRIVATE KEY-----\nTWFkZVVwS2V5TWFkZVVwS2V5TWFkZVVwS2V5\n-----END PRIVATE KEY-----\n"
    with_key, *others = (Row("service-defaults", "api", {"Meta": meta}) for meta in ({"a": key}, {"a": "b\nc"}, {}))
    for change in (Change(a, b) for other in others for a, b in ((with_key, other), (other, with_key))):
        assert "TWFkZVVw" not in "".join(diff_lines(change))


def test_an_export_omits_private_keys_that_the_agent_returns(capsys: pytest.CaptureFixture[str]) -> None:
    key = "-----BEGIN PRIVATE KEY-----\nTWFkZVVwS2V5TWFkZVVwS2V5TWFkZVVwS2V5\n-----END PRIVATE KEY-----\n"
    clean = Row("service-defaults", "api", {"Protocol": "http"})
    assert without_pasted_keys(clean) is clean
    for kind in ("service-defaults", "intention"):
        assert "TWFkZVVw" not in str(without_pasted_keys(Row(kind, "web", {"Meta": {"note": key}})).fields)
        assert f"{kind} 'web' contains a private key" in capsys.readouterr().err


@pytest.mark.parametrize("reply", [None, (429, b"rate limit exceeded"), (405, b"")], ids=["lost", "limited", "proxy"])
def test_keys_are_read_from_an_agent_that_takes_no_writes(reply: Any) -> None:
    entry = b'[{"Key": "k", "Flags": 0, "Value": "eA==", "ModifyIndex": 3}]'
    names = ["k", *(f"missing{number}" for number in range(11))]

    def script(_number: int, path: str) -> Any:
        return {"/v1/txn": reply, "/v1/kv/k": (200, entry)}.get(path, (404, b""))

    with agent(script) as fake:
        rows = list(keys(Api(fake.address, wait_s=0.0), dict.fromkeys(names, 1)))
    assert [(row.name, row.fields) for row in rows] == [("k", {"Value": "x"})]
    assert [method for method, _, _ in fake.requests].count("PUT") == 1
