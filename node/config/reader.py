"""Typed parsing of ``cluster.toml``. All errors, including unknown keys, are collected with their key and a fix.

Each table of the file is a struct in `node.config.settings`. A field's type determines how its key is parsed, and its
`Setting` adds the details.
"""

import ipaddress
import math
import re
from collections.abc import Callable, Mapping
from functools import cache
from numbers import Real
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin
from urllib.parse import urlsplit

import msgspec

from raftstate.model.values.address import without_password
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.values.suggestions import most_similar

_HOST = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]{0,251}[A-Za-z0-9])?")
_API_URL = re.compile(rf"https?://(?:{_HOST.pattern}|\[[0-9A-Fa-f:.]+\])(?::(?P<port>[0-9]{{1,5}}))?")


class TableReader:
    """Reads one table of the file. For an invalid key, it records an error and uses the default."""

    def __init__(self, path: str, table: Any, problems: list[str], directory: Path) -> None:
        """``directory``: the file's directory, from which relative paths are resolved."""
        self._path = path
        self.problems = problems
        self.directory = directory
        self._seen: set[str] = set()
        if not isinstance(table, Mapping):
            self.add_error("", f"must be a table, like [{path}]")
            table = {}
        self.values: Mapping[str, Any] = table

    def add_error(self, key: str, text: str) -> None:
        """Record an error for `key`."""
        name = ".".join(part for part in (self._path, key) if part)
        self.problems.append(f"{name}: {text}")

    def get(self, key: str, default: Any, kind: type, expected: str) -> Any:
        """Return the value of a key if it has the expected type."""
        self._seen.add(key)
        value = self.values.get(key, default)
        if value is default:
            return default
        if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
            self.add_error(key, f"must be {expected}, not {value!r}")
            return default
        return value

    def table(self, key: str) -> TableReader:
        """Return the reader for a nested table; an empty one if the table is omitted."""
        self._seen.add(key)
        path = f"{self._path}.{key}" if self._path else key
        return TableReader(path, self.values.get(key, {}), self.problems, self.directory)

    def read[S: msgspec.Struct](
        self, kind: type[S], preset: Mapping[str, Any] = {}, defaults: Mapping[str, Callable[[Any], Any]] = {}
    ) -> S:
        """Return a struct whose fields are read from this table's keys, except those passed in ``preset``.

        ``defaults`` computes a field's default from the preceding fields; other defaults come from the struct.
        """
        values = dict(preset)
        for field, key, type_, setting in settings_of(kind):
            if (name := field.name) not in values:
                default = defaults[name](values) if name in defaults else field.default
                values[name] = self.read_key(key, type_, setting, default)
        self.finish()
        return kind(**values)

    def read_key(self, key: str, type_: Any, setting: Setting, default: Any) -> Any:
        """Return the value of a declared key."""
        read = setting.read or _BY_TYPE.get(type_) or _BY_TYPE[get_origin(type_)]
        bounds = get_args(type_) if read is choice else (setting.low, setting.high)
        return read(self, key, default, *(bounds if bounds[0] is not None else ()))

    def finish(self) -> None:
        """Record every unread key as unknown, and suggest the closest match."""
        for key in self.values:
            if key not in self._seen:
                closest = most_similar(key, self._seen)
                hint = f"did you mean {closest!r}?" if closest else f"valid keys: {', '.join(sorted(self._seen))}"
                self.add_error(key, f"unknown key; {hint}")


def text(table: TableReader, key: str, default: str = "") -> str:
    """A string with surrounding whitespace removed; an empty one counts as unset."""
    return str(table.get(key, default, str, "a string")).strip() or default


def choice(table: TableReader, key: str, default: str, *allowed: str) -> str:
    """One of the allowed strings."""
    value = text(table, key, default)
    if value not in allowed:
        table.add_error(key, f"must be one of {', '.join(allowed)}, not {value!r}")
        return default
    return value


def boolean(table: TableReader, key: str, default: bool) -> bool:
    """A boolean."""
    return bool(table.get(key, default, bool, "true or false"))


def integer(table: TableReader, key: str, default: int, low: int = 0, high: int = 65535) -> int:
    """An integer; the default range is that of a port."""
    value = int(table.get(key, default, int, "a whole number"))
    if not low <= value <= high:
        table.add_error(key, f"must be between {low} and {high}, not {value}")
        return default
    return value


def rate(table: TableReader, key: str, default: float) -> float:
    """A number per second; a negative one means no limit."""
    value = float(table.get(key, default, Real, "a number per second, or -1 for no limit"))
    return value if math.isfinite(value) else -1.0


def duration_s(table: TableReader, key: str, default: float, low_s: float, high_s: float) -> float:
    """A duration, in seconds."""
    duration_text = table.get(key, None, str, 'a duration in quotes, like "500ms" or "10s"')
    if duration_text is None:
        return default
    try:
        value = round(parse_duration_s(duration_text), 9)
    except ValueError as error:
        table.add_error(key, str(error))
        return default
    if not low_s <= value <= high_s:
        table.add_error(key, f"must be between {low_s:g}s and {high_s:g}s, not {duration_text}")
        return default
    return value


def durations_s(table: TableReader, key: str, default: object, low_s: float, high_s: float) -> dict[str, float]:
    """A table of durations by case-insensitive name."""
    inner = table.table(key)
    return {name.lower(): duration_s(inner, name, 0.0, low_s, high_s) for name in inner.values}


def address(table: TableReader, key: str, default: str) -> str:
    """An IP address or a host name."""
    value = text(table, key, default)
    try:
        return value and str(ipaddress.ip_address(value))
    except ValueError:
        if not _HOST.fullmatch(value):
            table.add_error(key, f"must be an IP address or a host name, not {value!r}")
            return default
        return value


def addresses(table: TableReader, key: str, default: object = ()) -> tuple[str, ...]:
    """A list of IP addresses."""
    try:
        return tuple(str(ipaddress.ip_address(value)) for value in texts(table, key))
    except ValueError as error:
        table.add_error(key, f"must be IP addresses: {error}")
        return ()


def is_reserved(name: str) -> bool:
    """Whether a certificate with this name could pass for a node certificate."""
    try:
        encoded = name.encode("idna").decode()
    except UnicodeError:
        return False  # no certificate can have it
    return encoded.lower().rstrip(".").endswith(".lictor")


def is_domain(name: str) -> bool:
    """Whether a text is a host name, with or without the trailing dot."""
    return _HOST.fullmatch(name.removesuffix(".")) is not None


def domain(table: TableReader, key: str, default: str) -> str:
    """An optional host name, in lower case and without the trailing dot."""
    value = text(table, key, default).lower().rstrip(".")
    if value and not _HOST.fullmatch(value):
        table.add_error(key, f"must be a name like mesh.example, not {value!r}")
        return default
    return value


def file_mode(table: TableReader, key: str, default: str) -> str:
    """A file's permissions, in octal."""
    value = text(table, key, default)
    if not re.fullmatch(r"0*[0-7]{1,4}", value):
        table.add_error(key, f'must be permissions in octal, like "0660", not {value!r}')
        return default
    return value


def proxy_url(table: TableReader, key: str, default: str) -> str:
    """An optional HTTP proxy URL."""
    value = text(table, key, default)
    url = urlsplit(value)
    if value and not (url.scheme in ("http", "https") and url.hostname):
        table.add_error(key, f"must be an address like http://proxy.example:3128, not {without_password(value)!r}")
        return default
    return value


def api_url(table: TableReader, key: str, default: str) -> str:
    """The optional URL of an HTTP API, without a path. ``HOST:PORT`` means plain HTTP."""
    value = text(table, key, default).rstrip("/")
    url = value if "://" in value or not value else f"http://{value}"
    match = _API_URL.fullmatch(url)
    if value and not (match and 0 < int(match["port"] or 1) < 65536):
        table.add_error(key, f"must be a URL like https://consul.example:8501, not {without_password(url)!r}")
        return default
    return url


def domains(table: TableReader, key: str, default: object) -> tuple[str, ...]:
    """A list of host names."""
    return tuple(name.rstrip(".").lower() for name in texts(table, key))


def file(table: TableReader, key: str, default: str) -> str:
    """An optional file path."""
    value = text(table, key, default)
    return str(table.directory / value) if value else ""


def file_or_directory(table: TableReader, key: str, default: str) -> str:
    """An optional path, in which a trailing slash stands for a directory."""
    path = file(table, key, default)
    return f"{path}/" if path and table.values.get(key, "").endswith("/") else path


def directory(table: TableReader, key: str, default: Path) -> Path:
    """The path of a directory."""
    return table.directory / text(table, key, str(default))


def text_map(table: TableReader, key: str, default: object = None) -> dict[str, str]:
    """A table of strings."""
    value = table.get(key, {}, dict, "a table of strings")
    invalid_names = [name for name, item in value.items() if not isinstance(item, str)]
    if invalid_names:
        table.add_error(f"{key}.{invalid_names[0]}", f"must be a string in quotes, not {value[invalid_names[0]]!r}")
    return {name: item for name, item in value.items() if isinstance(item, str)}


def texts(table: TableReader, key: str, default: object = ()) -> tuple[str, ...]:
    """A list of strings."""
    value = table.get(key, [], list, "a list of strings")
    if any(not isinstance(item, str) for item in value):
        table.add_error(key, "must be a list of strings in quotes")
        return ()
    return tuple(value)


_BY_TYPE: dict[Any, Callable[..., Any]] = {
    str: text, bool: boolean, int: integer, float: duration_s, Path: directory, Literal: choice, tuple: texts,
    dict[str, str]: text_map, dict[str, float]: durations_s,
}  # fmt: skip


class Setting(msgspec.Struct, frozen=True):
    """The properties of a key that do not follow from its field's type and name."""

    low: float | None = None
    """The minimum value; None if the range is unlimited."""
    high: float | None = None
    consul: str = ""
    """The equivalent Consul agent key."""
    key: str = ""
    """The key, if it differs from the field's name without its unit suffix."""
    read: Callable[..., Any] | None = None
    """The parser, if it is not the default one for the type."""
    reloads: tuple[str, ...] = ()
    """The roles on which a change applies without a restart."""
    is_switch: bool = False
    """Whether an empty value turns something off. Turning that on needs a restart, despite `reloads`."""
    is_live_file: bool = False
    """Whether the contents of the file that it names need no restart: a reload or each use reads them, or the node
    writes them."""
    shared: bool = False
    """Whether the cluster owns it; see `node.config.shared`."""
    secret: bool = False
    """Whether its value may contain a secret, and is therefore never shown."""


Address = Annotated[str, Setting(read=address)]
Addresses = Annotated[tuple[str, ...], Setting(read=addresses)]
Domain = Annotated[str, Setting(read=domain)]
Rate = Annotated[float, Setting(read=rate)]
File = Annotated[str, Setting(read=file)]


@cache
def settings_of(kind: type[msgspec.Struct]) -> list[tuple[msgspec.structs.FieldInfo, str, Any, Setting]]:
    """Return the field, key, type and setting for each field of a struct that represents a table."""
    result = []
    for field in msgspec.structs.fields(kind):
        type_, setting = split_annotation(field.type)
        result.append((field, setting.key or field.name.removesuffix("_s"), type_, setting))
    return result


def split_annotation(annotation: Any) -> tuple[Any, Setting]:
    """Return a field's type, and its markers as one `Setting`."""
    type_, *parts = get_args(annotation) if get_origin(annotation) is Annotated else (annotation,)
    return type_, _combined(parts)


def _combined(parts: list[Setting]) -> Setting:
    unset = msgspec.structs.asdict(Setting())
    properties = (item for part in parts for item in msgspec.structs.asdict(part).items())
    return Setting(**{name: value for name, value in properties if value != unset[name]})
