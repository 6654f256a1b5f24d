"""The same input is read in the same way on every path: agent files, commands and the API."""

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest

from cli.commands.apply.formats import read_documents
from cli.errors import CliError, UserFacingError
from cli.main import main
from cli.terminal.input.files import read_object
from node.api.desired_state.rows import parse_rows
from node.api.http.endpoints.config import checked_entry
from node.api.http.requests.errors import HttpError
from node.config.consul.host import Host
from node.config.consul.merge import merge
from node.config.consul.translate import DEV, translate
from node.config.definitions.files import validation_errors
from node.config.definitions.services_and_checks import ServiceDefinition
from node.config.input.config_entries import stored_entry
from node.config.input.consul_json import loads
from node.errors import ConfigErrors
from tests.support.api.fake_agent import ENFORCED, ENFORCEMENT_PATH, Reply, agent

HOST = Host("web-1", {"lo": ["127.0.0.1"], "eth0": ["10.0.0.5"]}, "/srv")
Ways = Mapping[str, Callable[[Path], Any]]


def outcomes(ways: Ways, file: Path) -> dict[str, Any]:
    """Return by way what a file means, or the words with which it is refused."""
    found: dict[str, Any] = {}
    for name, read in ways.items():
        try:
            found[name] = read(file)
        except ConfigErrors as error:
            found[name] = "; ".join(error.problems)
        except (UserFacingError, HttpError, ValueError) as error:
            found[name] = str(error)
    return found


def take_everything(number: int, path: str) -> Reply:
    if path.startswith("/v1/catalog/services"):
        return 403, b""
    if path.startswith("/v1/config/"):
        return 404, b""
    return ENFORCED if path.startswith(ENFORCEMENT_PATH) else (200, b"true")


def sent(*typed: str) -> list[bytes]:
    """Run a command against an agent that takes everything, and return what it was sent."""
    with agent(take_everything) as fake:
        if main([*typed, "-http-addr", fake.address, "-wait", "300ms"]) != 0:
            raise CliError("refused")
        return [body for body in fake.bodies if body]


@pytest.fixture
def said(capsys: pytest.CaptureFixture[str]) -> Callable[[Callable[[Path], Any]], Callable[[Path], Any]]:
    """Make a way's refusal out of what the command prints."""

    def of(run: Callable[[Path], Any]) -> Callable[[Path], Any]:
        def way(file: Path) -> Any:
            capsys.readouterr()
            try:
                return run(file)
            except UserFacingError:
                raise CliError(capsys.readouterr().err) from None

        return way

    return of


def validated(file: Path) -> None:
    if main(["validate", str(file)]) != 0:
        raise CliError("refused")


# Services


def by_agent(file: Path) -> ServiceDefinition:
    content = read_object(str(file), "a configuration", may_be_empty=True)
    return translate(merge([DEV, content]), HOST, dev=True).services[0].definition


def registered(body: bytes) -> ServiceDefinition:
    """Return the definition that an agent registers for a body."""
    definition = loads(body, ServiceDefinition)
    if problems := list(validation_errors(definition)):
        raise ValueError("; ".join(problems))
    return definition


def by_register(file: Path) -> ServiceDefinition:
    return registered(sent("services", "register", str(file))[0])


def by_body(file: Path) -> ServiceDefinition:
    """Read what stands in the file's ``service`` as the body of a registration."""
    text = file.read_text().strip().removeprefix('{"service":').removesuffix("}")
    return registered(text.encode())


CLEAN = (
    '{"service": {"name": "web", "port": 80, "address": "10.0.0.1",'
    ' "check": {"tcp": "10.0.0.1:80", "interval": "10s"}}}'
)
SAME = {
    "blanks": CLEAN.replace('"web"', '" web "').replace('"10.0.0.1"', '"10.0.0.1 "').replace(':80"', ':80 "'),
    "other letters": CLEAN.replace("name", "Name").replace("interval", "Interval"),
    "a value twice": CLEAN.replace('"port": 80', '"port": 80, "port": 80'),
    "seconds": CLEAN.replace('"10s"', "10"),
    "nanoseconds": CLEAN.replace('"10s"', "10000000000"),
}
REFUSED = {
    "a key twice": (CLEAN.replace('"port": 80', '"port": 80, "port": 81'), "port is given twice"),
    "a key twice, in other letters": (
        CLEAN.replace('"port": 80', '"port": 80, "Port": 81'),
        "Port: it is given twice",
    ),
    "an unclear number": (CLEAN.replace('"10s"', "5000"), 'Check.Interval: 5000 has no unit: write "5000s"'),
    "a check with a scheme": (
        CLEAN.replace('"tcp": "', '"tcp": "tcp://'),
        "TCP: 'tcp://10.0.0.1:80' must not have a scheme",
    ),
    "a text for a number": (CLEAN.replace("80,", '"80",'), "Port: expected a number: write 80 without quotes"),
    "a comma too many": (CLEAN.replace("80,", "80,,"), "line 1, column"),
}


@pytest.mark.parametrize("text", SAME.values(), ids=SAME)
def test_a_service_parses_like_a_clean_one(text: str, said: Any, tmp_path: Path) -> None:
    (file := tmp_path / "web.json").write_text(text)
    wanted = loads(json.dumps(json.loads(CLEAN)["service"]).encode(), ServiceDefinition)
    ways = {"agent": by_agent, "register": said(by_register), "body": by_body}
    assert outcomes(ways, file) == dict.fromkeys(ways, wanted)
    assert outcomes({"validate": said(validated)}, file) == {"validate": None}


@pytest.mark.parametrize(("text", "words"), REFUSED.values(), ids=REFUSED)
def test_a_service_is_refused_for_one_reason(text: str, words: str, said: Any, tmp_path: Path) -> None:
    (file := tmp_path / "web.json").write_text(text)
    ways = {"agent": by_agent, "register": said(by_register), "body": by_body, "validate": said(validated)}
    assert {way: words in str(found) for way, found in outcomes(ways, file).items()} == dict.fromkeys(ways, True)


BLOCKS = """service {
  name = "web" port = 80
  checks { name = "up" tcp = "127.0.0.1:80" interval = "10s" }
  tagged_addresses { wan { address = "192.0.2.1" port = 80 } }
  connect { sidecar_service { proxy { upstreams { destination_name = "db" local_bind_port = 9001 } } } }
}"""


def test_a_single_block_is_a_list_of_one(said: Any, tmp_path: Path) -> None:
    (file := tmp_path / "web.hcl").write_text(BLOCKS)
    found = outcomes({"agent": by_agent, "register": said(by_register), "validate": said(validated)}, file)
    assert found["agent"] == found["register"]
    assert found["validate"] is None
    assert [one.name for one in found["agent"].checks] == ["up"]
    assert found["agent"].connect.sidecar_service.proxy.upstreams[0].destination_name == "db"


def test_validate_reads_the_checks_beside_a_service(tmp_path: Path, capsys: Any) -> None:
    (file := tmp_path / "web.hcl").write_text(
        'service { name = "web" } check { name = "up" tcp = "here" interval = 5 }'
    )
    assert main(["validate", str(file)]) == 1
    assert "check 'up': TCP: 'here' is not HOST:PORT" in capsys.readouterr().err


# Configuration entries


def by_write(file: Path) -> Any:
    *_, body = filter(None, sent("config", "write", str(file)))  # its reads have no body
    return checked_entry(loads(body, dict[str, Any]))


def by_bootstrap(file: Path) -> Any:
    entries = {"config_entries": {"bootstrap": [read_object(str(file), "an entry")]}}
    return stored_entry(translate(merge([DEV, entries]), HOST, dev=True).entries[0])


def by_apply(file: Path) -> Any:
    (row,) = [row for document in read_documents(str(file)) for row in parse_rows(document, str(file)).rows]
    return row.kind, row.name, row.fields


ENTRY = {"Kind": "service-resolver", "Name": "web"}
ENTRIES = {
    "numbers": ({"LoadBalancer": {"Policy": "least_request", "LeastRequestConfig": {"ChoiceCount": "3"}}},
                {"LoadBalancer": {"Policy": "least_request", "LeastRequestConfig": {"ChoiceCount": 3}}}),
    "truth": ({"Subsets": {"v1": {"OnlyPassing": "true"}}}, {"Subsets": {"v1": {"OnlyPassing": True}}}),
    "seconds": ({"ConnectTimeout": 10}, {"ConnectTimeout": "10s"}),
    "nanoseconds": ({"ConnectTimeout": 1_500_000_000}, {"ConnectTimeout": "1.5s"}),
    "metadata": ({"Meta": {"a": 1, "b": True, "c": 1.5}}, {"Meta": {"a": "1", "b": "1", "c": "1.5"}}),
    "one for a list": ({"Subsets": {"v1": {}}, "Failover": {"v1": {"Targets": {"Service": " api "}}}},
                       {"Subsets": {"v1": {}}, "Failover": {"v1": {"Targets": [{"Service": "api"}]}}}),
}  # fmt: skip


@pytest.mark.parametrize(("written", "stored"), ENTRIES.values(), ids=ENTRIES)
def test_an_entry_is_stored_with_its_types(written: Any, stored: Any, said: Any, tmp_path: Path) -> None:
    (file := tmp_path / "entry.json").write_text(json.dumps(ENTRY | written))
    ways = {"write": said(by_write), "bootstrap": by_bootstrap, "apply": by_apply}
    assert outcomes(ways, file) == dict.fromkeys(ways, ("service-resolver", "web", stored))
    assert outcomes({"validate": said(validated)}, file) == {"validate": None}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (
            '{"Kind": "service-defaults", "Name": "a", "Protocol": "http", "Protocol": "tcp"}',
            "Protocol is given twice",
        ),
        (
            '{"Kind": "service-defaults", "Name": "a", "Protocol": "", "protocol": "tcp"}',
            "protocol: is specified twice",
        ),
        ('{"Kind": "service-resolver", "Name": "a", "ConnectTimeout": 30000}', "ConnectTimeout: 30000 has no unit"),
        ('{"Kind": "service-resolver", "Name": "a", "Subsets": {"v1": {"OnlyPassing": "maybe"}}}', "OnlyPassing"),
        ("", "is empty"),
    ],
)
def test_an_entry_is_refused_for_one_reason(text: str, words: str, said: Any, tmp_path: Path) -> None:
    (file := tmp_path / "entry.json").write_text(text)
    ways = {"write": said(by_write), "bootstrap": by_bootstrap, "apply": by_apply, "validate": said(validated)}
    assert {way: words in str(found) for way, found in outcomes(ways, file).items()} == dict.fromkeys(ways, True)


# Flags beside files


@pytest.mark.parametrize(
    ("typed", "words"),
    [
        (["services", "register", "-port", "99", "-tag", "new", "FILE"], "-port, -tag: set this in"),
        (["intentions", "create", "-file", "-deny", "FILE"], "-deny: set this in the file"),
        (["acl", "bootstrap", "@FILE"], "is empty"),
        (["kv", "import", "@FILE"], "is empty"),
    ],
)
def test_nothing_given_alongside_a_file_is_dropped(typed: list[str], words: str, tmp_path: Path, capsys: Any) -> None:
    (file := tmp_path / "file.hcl").write_text("")
    assert main([one.replace("FILE", str(file)) for one in typed]) == 2
    assert words in capsys.readouterr().err


def test_the_last_value_of_an_imported_key_wins(tmp_path: Path, capsys: Any) -> None:
    (file := tmp_path / "keys.json").write_text('[{"key": "a", "value": "MQ=="}, {"key": "a", "value": "MQ=="}]')
    assert sent("kv", "import", f"@{file}") == [b"1", b"1"]
    file.write_text('[{"key": "a", "value": "MQ=="}, {"key": "a", "value": "Mg=="}]')
    assert sent("kv", "import", f"@{file}") == [b"1", b"2"]
    assert "entries 1 and 2 give a different values" in capsys.readouterr().err
