"""``lictor debug``: collects an agent's debugging information into an archive, with secrets redacted."""

import io
import json
import os
import re
import tarfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, override

from cli.api.client import API_FLAGS, Api
from cli.api.host_defaults import data_dir, is_host_agent
from cli.commands.observe.monitor import log_lines
from cli.errors import CliError, UsageError, UserFacingError
from cli.terminal.flags import Args, Commands, Flag, duration
from cli.terminal.output import echo, note
from cli.terminal.output_files import is_stdout, write_output
from node.api.client.subject import Read
from node.host.files import is_stream
from node.host.host_tokens import DNS, read_token
from node.host.paths import Inaccessible

DURATION_S = 30.0
INTERVAL_S = 10.0
STATIC: dict[str, Callable[[Api], Read[object]]] = {
    "agent": lambda api: api.agent.info(),
    "host": lambda api: api.agent.host(),
    "jobs": lambda api: api.agent.jobs(),
    "members": lambda api: api.agent.members(),
    "checks": lambda api: api.health.checks("any", {"stale": ""}),
    "raft": lambda api: api.raft.configuration({"stale": ""}),
    "autopilot": lambda api: api.raft.health(),
}
"""The endpoints that are captured once, keyed by the name of their file in the archive."""
CAPTURES = (*STATIC, "metrics", "logs")
REDACTED = "<hidden>"
_SECRET_NAME = re.compile(r"token|secret|passw|private_?key|encrypt|credential|authorization|cookie", re.IGNORECASE)
_SECRET_TEXT = re.compile(
    r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)"
    r"|(?<=://)[^/\s@:]+:[^/\s@]+(?=@)"
    r"|(?i:(?<=bearer )|(?<=basic ))[\w.~+/=-]+"
    r"|(?i:(?:token|secret|password|passwd|api[-_]?key)[\"']?\s*[=:]\s*[\"']?)[^\s\"'&,;]+",
    re.DOTALL,
)

commands = Commands()


def redacted(value: Any, secrets: tuple[str, ...] = ()) -> Any:
    """Redact possible secrets in JSON: fields by their name, and parts of strings by pattern."""
    if isinstance(value, dict):
        return {
            name: REDACTED if _is_secret(name, inner) else redacted(inner, secrets) for name, inner in value.items()
        }
    if isinstance(value, list):
        return [redacted(inner, secrets) for inner in value]
    return redacted_text(value, secrets) if isinstance(value, str) else value


def _is_secret(name: str, value: object) -> bool:
    return bool(_SECRET_NAME.search(name)) and value not in ("", None, False, True, 0)


def redacted_text(text: str, secrets: tuple[str, ...] = ()) -> str:
    """Redact keys, credentials and the given ``secrets`` in a string."""
    for secret in filter(None, secrets):
        text = text.replace(secret, REDACTED)
    return _SECRET_TEXT.sub(REDACTED, text)


class Archive:
    """A gzipped tar file, with all files in one directory. It is kept in memory until it is closed."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._root_dir = path.name.removesuffix(".tar.gz")
        self._content = io.BytesIO()
        self._tar = tarfile.open(fileobj=self._content, mode="w:gz")  # noqa: SIM115 - closed by close()

    def add(self, name: str, text: str) -> None:
        """Add a file."""
        data = text.encode(errors="backslashreplace")
        entry = tarfile.TarInfo(f"{self._root_dir}/{name}")
        entry.size = len(data)
        entry.mtime = int(time.time())
        entry.mode = 0o600
        self._tar.addfile(entry, io.BytesIO(data))

    def close(self) -> None:
        """Write the archive. Raises UserFacingError."""
        self._tar.close()
        write_output(self.path, [self._content.getvalue()], mode=0o600)


def _archive_path(output: str) -> Path:
    """Return the path for ``-output``. A mistake is reported now, instead of after the collection."""
    if is_stream(Path(output)):
        return Path(output)
    path = Path(output if output.endswith(".tar.gz") else f"{output}.tar.gz")
    if os.path.lexists(path):
        raise UsageError(f"{path} exists. Choose another -output")
    if not os.access(path.parent, os.W_OK):
        raise CliError(f"cannot write {path}: its directory is missing or not writable")
    return path


class _LogReader(threading.Thread):
    """Reads the agent's log until the stream ends."""

    def __init__(self, api: Api, level: str) -> None:
        super().__init__(daemon=True)
        self._api = api
        self._level = level
        self.lines: list[str] = []

    @override
    def run(self) -> None:
        try:
            for line in log_lines(self._api, self._level):
                self.lines.append(line)
        except UserFacingError as error:
            self.lines.append(f"(the log could not be read: {error})")


class _Capture:
    """Captures API responses one by one, and continues if one fails."""

    def __init__(self, api: Api, archive: Archive) -> None:
        self._api = api
        self._archive = archive
        self.secrets = (api.token, api.basic_auth)
        self.missing: dict[str, str] = {}
        """The reason why each missing item could not be collected, by name."""

    def json(self, name: str, read: Read[object]) -> None:
        """Add an API response."""
        self._add(name, f"{name}.json", lambda: _json(read.fetch(accepted=(429,)), self.secrets))

    def metrics(self, number: int) -> None:
        """Add a metrics sample."""
        self._add("metrics", f"metrics-{number:03}.prom", lambda: self._api.agent.prometheus_metrics() + "\n")

    def _add(self, name: str, file: str, read: Callable[[], str]) -> None:
        try:
            text = read()
        except UserFacingError as error:
            self.missing[name] = redacted_text(str(error), self.secrets)
            note(f"Skipped {name}: {error}")
        else:
            self._archive.add(file, text)


@commands.add(
    "debug",
    Flag("duration", f"how long to collect logs and metrics (default {DURATION_S:g}s)", "TIME", duration),
    Flag("interval", f"time between metrics samples (default {INTERVAL_S:g}s)", "TIME", duration),
    Flag("capture", f"capture only this; may be repeated: {', '.join(CAPTURES)}", "NAME", many=True),
    Flag("output", "the archive (default ./lictor-debug-TIME.tar.gz)", "FILE"),
    *API_FLAGS,
    example="-duration 1m -output web-17",
)
def debug(args: Args) -> int:
    """Collect an agent's state, metrics and log into an archive for debugging.

    Values that look like secrets are redacted, and only you can read the file. Review it before you share it.
    The exit code is 1 if any part could not be collected.
    """
    api = Api.of(args)
    capture_names = args.texts("capture") or _default_captures(api)
    if unknown := [name for name in capture_names if name not in CAPTURES]:
        raise UsageError(f"lictor debug: -capture must be one of {', '.join(CAPTURES)}, not {unknown[0]!r}")
    duration_s = args.seconds("duration", DURATION_S)
    interval_s = args.seconds("interval", INTERVAL_S)
    if interval_s < 1:
        raise UsageError("lictor debug: -interval must be at least 1s")
    api.require_own_datacenter()
    version = api.agent.version().fetch()
    if version.get("Lictor") == "":
        api.agent.info().fetch()  # fails with the permission that the token lacks
    stamp = datetime.now(UTC).strftime("%Y-%m-%dT%H-%M-%SZ")
    output = args.text("output") or f"lictor-debug-{stamp}"
    archive = Archive(_archive_path(output))
    report = note if is_stdout(archive.path) else echo
    capture = _Capture(api, archive)
    log = _LogReader(api, "debug")
    try:
        if "logs" in capture_names:
            log.start()
        for name in capture_names:
            if name in STATIC:
                capture.json(name, STATIC[name](api))
        if {"metrics", "logs"} & set(capture_names):
            report(f"Collecting for {duration_s:g} s. Ctrl-C stops early and keeps the data collected so far.")
            _collect(capture, duration_s, interval_s, metrics="metrics" in capture_names)
        if "logs" in capture_names:
            text = "".join(f"{redacted_text(line, capture.secrets)}\n" for line in list(log.lines))
            archive.add("agent.log", text)
        index = {
            "Version": 1,
            "Agent": version,
            "Taken": stamp,
            "Captured": capture_names,
            "Missing": capture.missing,
        }
        archive.add("index.json", _json(index, capture.secrets))
    finally:
        archive.close()
    report(f"Saved debug archive: {archive.path}")
    return 1 if capture.missing else 0


def _default_captures(api: Api) -> list[str]:
    """Return everything, except for the servers' state if this is root on a client, who may not read that."""
    with suppress(Inaccessible):  # this is not root
        if api.token and is_host_agent(api.address) and api.token == read_token(data_dir(), DNS):
            return [name for name in CAPTURES if name not in ("raft", "autopilot")]
    return list(CAPTURES)


def _json(value: Any, secrets: tuple[str, ...]) -> str:
    return json.dumps(redacted(value, secrets), indent=2) + "\n"


def _collect(capture: _Capture, duration_s: float, interval_s: float, *, metrics: bool) -> None:
    """Sample the metrics now and after each interval until the time is up. Another thread reads the log."""
    started_at = time.monotonic()
    number = 0
    try:
        while True:
            if metrics:
                capture.metrics(number)
            number += 1
            remaining_s = started_at + duration_s - time.monotonic()
            if remaining_s <= 0:
                return
            time.sleep(min(remaining_s, interval_s))
    except KeyboardInterrupt:
        note("Stopped early.")
