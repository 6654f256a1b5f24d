"""Replays one server of a Consul 1.15 development build, with ACLs. Its keys and tokens are only for tests."""

import json
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

from tests.support.api.fake_agent import Reply, agent

ARCHIVE = Path(__file__).parents[2] / "data/consul/1.15.tar.xz"
RECORDINGS = ("with-mesh", "without-mesh")


class RecordedConsul:
    """The responses to GET requests by path, which a test may change, and a snapshot of the same state."""

    def __init__(self, name: str) -> None:
        with tarfile.open(ARCHIVE) as files:
            self.responses = json.load(files.extractfile(f"{name}.json"))
            self.snapshot = files.extractfile(f"{name}.snap").read()
        self["/v1/agent/metrics"] = {"Gauges": [{"Name": "consul.rpc.queries_blocking", "Value": 9}]}  # not recorded
        self.address = ""
        self.requests: list[tuple[str, str, str]] = []

    def __getitem__(self, path: str) -> Any:
        return self.responses[path]["body"]

    def __setitem__(self, path: str, body: Any) -> None:
        self.responses[path] = {"status": 200, "headers": {"X-Consul-Index": "99"}, "body": body}

    def reply(self, number: int, target: str) -> Reply:
        url = urlsplit(target)
        query = parse_qs(url.query, keep_blank_values=True)
        if url.path == "/v1/snapshot":
            return 200, self.snapshot, {"X-Consul-Index": "99"}
        response = self.responses.get(url.path + ("?recurse" if "recurse" in query else ""))
        if response is None:
            return 404, b""
        body = json.dumps(response["body"]) if response["status"] == 200 else response["body"]
        return response["status"], body.encode(), response["headers"]


@contextmanager
def recorded_consul(name: str) -> Iterator[RecordedConsul]:
    """Serve a recording."""
    consul = RecordedConsul(name)
    with agent(consul.reply) as fake:
        consul.address = fake.address
        consul.requests = fake.requests
        yield consul
