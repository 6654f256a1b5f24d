"""Writes intentions in each way that users have."""

import io
import json
from collections.abc import Iterator, Sequence
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import replace
from pathlib import Path
from typing import Any

from cli.api.client import Api
from cli.main import run
from node.migration.importing.importer import Importer
from node.migration.importing.read import read_content
from tests.support.proxy_comparison.scenario import Entry


def bodies_of(entries: Sequence[Entry]) -> Iterator[Entry]:
    """Yield the intentions of ``service-intentions`` entries, as the API takes them."""
    for entry in entries:
        for source in entry["Sources"]:
            fields = {key: value for key, value in source.items() if key != "Name"}
            yield {"SourceName": source["Name"], "DestinationName": entry["Name"], **fields}


def write(api: Api, entries: Sequence[Entry], way: str, file: Path) -> None:
    """Write intentions whose destinations have none."""
    if way == "batch":
        api.put("/v1/batch", [{"Intention": body} for body in bodies_of(entries)])
    elif way == "older API":
        for body in bodies_of(entries):
            api.intentions.create(body)
    elif way == "command":
        for body in bodies_of(entries):
            if "Action" in body:
                _run(api, "intentions", "create", f"-{body['Action']}", body["SourceName"], body["DestinationName"])
            else:
                _run(api, "intentions", "create", "-file", _saved(file, body))
    elif way == "entry":
        for entry in entries:
            _run(api, "config", "write", _saved(file, entry))
    else:
        assert way == "apply", way
        rows = [{key.removesuffix("Name"): value for key, value in body.items()} for body in bodies_of(entries)]
        _run(api, "apply", "-f", _saved(file, {"Intentions": rows}))


def import_from(source: Api, api: Api, entries: Sequence[Entry]) -> None:
    """Write intentions to another cluster, and import nothing else from it."""

    def read(cluster: Any) -> Any:
        content = read_content(cluster)
        return replace(content, rows=[row for row in content.rows if "intention" in row.kind])

    source.config.put({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
    deletions = [{"Verb": "delete", "Intention": {"ID": row["ID"]}} for row in source.intentions.all().rows()]
    source.put("/v1/batch", [*deletions, *({"ConfigEntry": entry} for entry in entries)])
    report = Importer(source, api, prune=False, read=read).run()
    assert not any(item.failed for item in report.skipped), report.skipped


def _saved(file: Path, document: Entry) -> str:
    file.write_text(json.dumps(document))
    return str(file)


def _run(api: Api, command: str, *words: str) -> None:
    subcommand = [] if command == "apply" else [words[0]]
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
        assert not run([command, *subcommand, "-http-addr", api.address, *words[len(subcommand) :]])
