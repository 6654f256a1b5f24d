"""Replay requests recorded from real Consul against an agent, and report where the responses differ.

    python -m tests.support.consul.replay --address http://127.0.0.1:8500

Use a fresh single-server cluster, because lists include everything that is registered. Status codes are compared.
Ids, indexes, times, node names, addresses, list order and error wording are ignored. Accepted differences are in
``tests/data/consul/accepted.json``, each with a reason and patterns for the request, the field and both values.
"""

import argparse
import base64
import gzip
import http.client
import json
import lzma
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

DATA = Path(__file__).parents[2] / "data/consul"
CONSUL_NODE, CONSUL_ADDRESS = "consul-1", "127.0.0.1:8500"
"""Of the Consul whose answers were recorded."""
HEADERS = (
    "Content-Type", "Content-Encoding", "Location", "Allow", "X-Cache", "X-Consul-ContentHash", "X-Consul-Index",
    "X-Consul-KnownLeader", "X-Consul-LastContact", "X-Consul-Results-Filtered-By-ACLs",
)  # fmt: skip
"""Those that clients read."""
OWN_VALUES = re.compile(
    r"(Create|Modify|PrimaryModify|Last|Raft)?Index|LTime|(Content)?Hash|SerialNumber|SigningKeyID|RootCert"
    r"|(Cert|PrivateKey)PEM|X-Consul-(Index|ContentHash|LastContact)"
)
"""Fields whose values no two clusters share: it only counts whether there is one."""
OWN_TEXTS = (
    (re.compile(r"\b[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}\b"), "<uuid>"),
    (re.compile(r"\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)"), "<time>"),
    (re.compile(r"\b([0-9a-f]{2}:){15,}[0-9a-f]{2}\b"), "<key id>"),
    (re.compile(r"\.default\.default\b"), ".default"),  # newer versions name the partition, too, in discovery chains
)
NAMES = ("Node", "ServiceID", "CheckID", "ID", "Key", "Name", "SourceName", "DestinationName", "Description")
"""Fields that tell the items of a list apart."""
ABSENT = "<absent>"
VARIES = "<varies>"
"""Stands in the recording where Consul itself answers differently each time."""


class Answer(NamedTuple):
    """The parts of a response that are compared."""

    status: int
    headers: dict[str, str]
    body: Any


class Difference(NamedTuple):
    """A field in which two responses differ."""

    field: str
    consul: Any
    here: Any


class Agent:
    """The agent under test, and the values captured from its responses for later requests."""

    def __init__(self, address: str) -> None:
        self.address = urlsplit(address if "//" in address else "//" + address).netloc
        self.values = {"address": self.address, "node": CONSUL_NODE}

    def fill(self, template: str) -> str:
        """Replace ``{{name}}`` by the captured value, and ``{{x*3}}`` by ``xxx``."""
        template = re.sub(r"\{\{(.)\*(\d+)\}\}", lambda m: m[1] * int(m[2]), template)
        return re.sub(r"\{\{(\w+)\}\}", lambda m: self.values[m[1]], template)

    def ask(self, request: dict[str, Any]) -> Answer:
        """Wait as long as the recording did, send the request and capture what later ones need."""
        time.sleep(request["pause_s"])
        body, data = request["body"], None
        if isinstance(body, dict) and body.keys() == {"base64"}:
            data = base64.b64decode(body["base64"])
        elif body is not None:
            data = self.fill(body if isinstance(body, str) else json.dumps(body)).encode()
        connection = http.client.HTTPConnection(self.address, timeout=60)
        try:
            connection.putrequest(request["method"], self.fill(request["path"]), skip_accept_encoding=True)
            for name, value in request["headers"].items():
                connection.putheader(name, self.fill(value))
            if data is not None and "Transfer-Encoding" not in request["headers"]:
                connection.putheader("Content-Length", str(len(data)))
            connection.endheaders(data)
            reply = connection.getresponse()
            headers = {name: value for name in HEADERS if (value := reply.getheader(name)) is not None}
            content = reply.read()
        finally:
            connection.close()
        if headers.get("Content-Encoding") == "gzip" and content:
            content = gzip.decompress(content)
        answer = Answer(reply.status, headers, decode(content))
        for name, path in request["captures"].items():
            self.values[name] = capture(answer.body, path)
        return self.in_consuls_terms(answer)

    def in_consuls_terms(self, answer: Answer) -> Answer:
        """Replace this agent's node name and address with those in the Consul recording."""
        text = json.dumps(answer).replace(self.address, CONSUL_ADDRESS)
        text = text.replace(self.address.rsplit(":", 1)[0], CONSUL_ADDRESS.rsplit(":", 1)[0])
        return Answer(*json.loads(re.sub(rf"(?<![\w-]){self.values['node']}(?![\w-])", CONSUL_NODE, text)))


def decode(data: bytes) -> Any:
    """Return parsed JSON, else text, else base64."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}
    try:
        return json.loads(text)
    except ValueError:
        return text


def capture(body: Any, path: list[str | int]) -> str:
    """Return the value at a path: strings unchanged, other values as JSON, and ``none`` if it is missing."""
    for step in path:
        try:
            body = body[step]
        except KeyError, IndexError, TypeError:
            return "none"
    return body if isinstance(body, str) else json.dumps(body)


def normalised(value: Any, key: str = "") -> Any:
    """Replace the values that differ between any two clusters."""
    if OWN_VALUES.fullmatch(key) and isinstance(value, str | int):
        return "<own>" if value and value != "0" else value
    if isinstance(value, dict):
        return {normalised(name): normalised(item, name) for name, item in value.items()}
    if isinstance(value, list):
        return [normalised(item) for item in value]
    if isinstance(value, str):
        for pattern, word in OWN_TEXTS:
            value = pattern.sub(word, value)
        return value.split(";")[0] if key == "Content-Type" else value
    return value


def label(item: Any) -> str:
    """Return the label that identifies an item in a list."""
    if not isinstance(item, dict):
        return json.dumps(item)
    parts = [item, *(item[part] for part in ("Node", "Service", "KV") if isinstance(item.get(part), dict))]
    names = (part.get(name) for part in parts for name in NAMES)
    return " ".join(name for name in names if name and isinstance(name, str))


def compare(consul: Any, here: Any, field: str) -> Iterator[Difference]:
    """Yield the fields in which two normalised values differ, ignoring empty values that Consul omits. Order matters
    only in nested lists of unnamed items.
    """
    if consul == VARIES and here != ABSENT:
        return
    if isinstance(consul, dict) and isinstance(here, dict):
        for name in consul | here:
            yield from compare(consul.get(name, ABSENT), here.get(name, ABSENT), f"{field}.{name}")
    elif isinstance(consul, list) and isinstance(here, list):
        groups: dict[str, tuple[list[Any], list[Any]]] = {}
        for side, items in enumerate((consul, here)):
            for item in sorted(items, key=lambda x: ("." not in field or label(x)) and json.dumps(x, sort_keys=True)):
                groups.setdefault(label(item), ([], []))[side].append(item)
        for name, sides in groups.items():
            for place in range(max(map(len, sides))):
                first, second = (side[place] if place < len(side) else ABSENT for side in sides)
                yield from compare(first, second, f"{field}[{name}]")
    elif consul != here or isinstance(consul, bool) != isinstance(here, bool):
        empty = "." in field and consul in (None, ABSENT) and here in (None, ABSENT, "", 0, [], {})
        if not empty and not field.endswith(".What"):
            yield Difference(field, consul, here)


def judge(consul: Answer, here: Answer) -> Iterator[Difference]:
    """Yield the differences between a response and Consul's."""
    if consul.status != here.status:
        yield Difference("status", f"{consul.status} {short(consul.body)}", f"{here.status} {short(here.body)}")
        return
    yield from compare(normalised(consul.headers), normalised(here.headers), "header")
    theirs, ours = normalised(consul.body), normalised(here.body)
    if consul.status < 400 or not isinstance(theirs, str) or not isinstance(ours, str):
        yield from compare(theirs, ours, "body")


def short(value: Any, length: int = 300) -> str:
    """Return a value as JSON of at most this length."""
    text = value if value == ABSENT else json.dumps(value, ensure_ascii=False)
    return text if len(text) <= length else text[:length] + "…"


def fits(rule: dict[str, str], request: str, difference: Difference) -> bool:
    """Whether all patterns of a rule match."""
    consul, here = short(difference.consul), short(difference.here)
    seen = {"request": request, "field": difference.field, "consul": consul, "here": here}
    return all(re.search(rule.get(name, ""), value) for name, value in seen.items())


def recorded_rows() -> Iterator[dict[str, Any]]:
    """Yield the recorded requests, each with Consul's answer."""
    with lzma.open(DATA / "answers.jsonl.xz", "rt") as lines:
        yield from map(json.loads, lines)


def unexplained(address: str) -> Iterator[str]:
    """Send all requests to an agent; yield the differences that no rule accepts."""
    rules = json.loads((DATA / "accepted.json").read_text())
    file, agent = "", Agent(address)
    for row in recorded_rows():
        if row["file"] != file:
            file, agent = row["file"], Agent(address)
        request = f"{row['method']} {row['path']}"
        for one in judge(Answer(**row["answer"]), agent.ask(row)):
            if not any(fits(rule, request, one) for rule in rules):
                sent = f" {short(row['body'])}" if row["body"] is not None else ""
                yield f"{request}{sent}\n    {one.field}: Consul {short(one.consul)}, here {short(one.here)}"


def main() -> int:
    """Print the unexplained differences; return 1 if there are any."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--address", default="http://127.0.0.1:8500", help="default %(default)s")
    left = list(unexplained(parser.parse_args().address))
    print(*left, f"{len(left)} unexplained differences", sep="\n")
    return 1 if left else 0


if __name__ == "__main__":
    sys.exit(main())
