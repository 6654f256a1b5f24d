"""Converts JSON from Consul clients into typed values.

The same rules apply to every request body and definition file:

- Keys may be written in any case and in snake_case (``enabletagoverride``, ``tagged_addresses``); ``null`` means "not
  set". Keys of user-owned maps (``Meta``, ``Config``) are left as they are.
- Unknown fields are rejected, each by name; so is a key with two different values.
- A Consul field that Lictor does not implement is rejected with an alternative (`UNSUPPORTED_FIELDS`).
- Both kinds of field are accepted with a neutral value, because clients compiled from Consul's types send those.
  A misspelling of a known field is always rejected.
- Whitespace around a name and brackets around an address are ignored: see `raftstate.model.values.clean`.
- A value must have the type that Consul's decoder requires: ``"Port": "80"`` is rejected.

Most clients spell every key as Consul does. A fast path detects such input and converts it directly, without case
folding.
"""

import json
import types
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from typing import Annotated, Any, Union, cast, get_args, get_origin, get_type_hints

import msgspec

from node.config.input.json_text import LAST_WINS, BadText, decode_json
from raftstate.model.rows.mesh_gateway import GATEWAY_MODES
from raftstate.model.values.clean import (
    ADDRESS,
    HOST,
    NAME,
    TAGGED_ADDRESS,
    clean_address,
    clean_host,
    clean_name,
    clean_tagged_address,
    is_clean_host,
)
from raftstate.model.values.durations import input_duration_s
from raftstate.model.values.input_warnings import warn_if_lenient
from raftstate.model.values.neutral import can_ignore, is_neutral
from raftstate.model.values.suggestions import most_similar

DURATION = "duration in seconds"
Duration = Annotated[float, DURATION]
"""A duration in seconds, which JSON may give as a Go duration string or as a number: see `input_duration_s`."""

_READ_FROM_PEER = "a peer's services are not registered: export them in that cluster"
_NO_SAMENESS_GROUPS = "there are no sameness groups: name each peer"
UNSUPPORTED_FIELDS: dict[str, str] = {
    "Namespace": "only the namespace 'default' exists",
    "Partition": "there is one partition, 'default'",
    "Datacenter": "select the datacenter with ?dc= or -datacenter, and remove the field",
    "Peer": "a prepared query names peers in Failover.Targets, and an upstream in DestinationPeer",
    "PeerName": _READ_FROM_PEER,
    "PeerMeta": _READ_FROM_PEER,
    "SamenessGroup": _NO_SAMENESS_GROUPS,
    "DestinationNamespace": "only the namespace 'default' exists",
    "DestinationPartition": "there is one partition, 'default'",
    "SourcePartition": "there is one partition, 'default'",
    "SourceSamenessGroup": _NO_SAMENESS_GROUPS,
    "Token": "send the token in the header X-Consul-Token",
    "DockerContainerID": "run the check's command on the host, or check over HTTP, TCP or gRPC",
    "Shell": "it applies only to DockerContainerID; specify the shell in Args",
    "OSService": "check the service over HTTP, TCP or gRPC, or with a command in Args",
    "HTTP": "it belongs to a check",
    "TCP": "it belongs to a check",
    "GRPC": "it belongs to a check",
    "SessionName": "checks cannot be tied to a session; agents check external nodes without consul-esm",
    "ProxyHTTP": "set HTTP",
    "ProxyGRPC": "set GRPC",
    "SocketPath": "set Address and Port",
    "Ports": "set it on the service",
    "LocalServiceSocketPath": "set LocalServiceAddress and LocalServicePort",
    "LocalBindSocketPath": "set LocalBindAddress and LocalBindPort",
    "LocalBindSocketMode": "set LocalBindAddress and LocalBindPort",
    "MeshGateway": "its Mode must be none, local or remote",
    "TransparentProxy": "set it in Proxy",
    "Expose": "set it in an agent service registration, whose sidecar serves the paths",
    "DefaultAddr": "register the address with the service",
    "DefaultPort": "register the port with the service",
    "Rules": "put the rules in a policy, and list it in Policies",
    "VerboseOIDCLogging": "claims are never logged",
    "OIDCClientAssertion": "set OIDCClientSecret",
    "NamespaceRules": "only the namespace 'default' exists",
    "BoundIAMPrincipalARNs": "there is no auth method for AWS IAM: set Type to jwt, oidc or kubernetes",
    "TokenNameFormat": "tokens have a Description instead of a name",
    "AuthMethodNamespace": "only the namespace 'default' exists",
    "Session": "destroy sessions with PUT /v1/session/destroy/:id",
    "CentrallyConfigured": "list the upstreams in the registration",
}
"""Consul fields that Lictor does not implement, each with an alternative. This applies only to types that do not
declare the field."""

_CLEANERS = {NAME: clean_name, HOST: clean_host, ADDRESS: clean_address, TAGGED_ADDRESS: clean_tagged_address}

_EMPTY: tuple[object, ...] = (None, "", [])
_MAX_DEPTH = 32
_PROBLEMS_MAX = 10
"""The maximum number of invalid fields reported at once."""


class BadJson(ValueError):
    """The text is not JSON of the expected shape; ``problem`` names the field."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"Request decode failed: {problem}")
        self.problem = problem


def loads[T](
    data: bytes, kind: type[T], *, optional: bool = False, check_length: Callable[[int], None] | None = None
) -> T:
    """Decode a JSON text into ``kind`` (a struct, or a container of structs). Raises :class:`BadJson`.

    Unless ``optional`` is set, an empty text is an error, because it would reset the target of the write. The same
    applies to ``null`` for a struct. For a list, ``null`` means an empty list, as in Go.

    ``check_length`` gets the length of a list before its items are converted, and may raise an error.
    """
    if check_length is not None:
        with suppress(ValueError, RecursionError):  # `decode_json` explains the error, or knows the encoding
            check_length(len(msgspec.json.decode(data, type=list[msgspec.Raw])))
    try:
        value, may_need_strip = decode_json(data)
    except BadText as error:
        raise BadJson(str(error)) from error
    if check_length is not None and isinstance(value, list):
        check_length(len(value))
    if value is None:
        if not optional and not (data.strip() and get_origin(kind) in (list, tuple)):
            raise BadJson(f"the body is {'null' if data.strip() else 'empty'}")
        value = [] if get_origin(kind) in (list, tuple) else {}
    return convert(value, kind, may_need_strip=may_need_strip)


def convert[T](value: Any, kind: type[T], *, may_need_strip: bool = True) -> T:
    """Convert decoded JSON to ``kind``. Raises :class:`BadJson`.

    ``may_need_strip``: whether a string may have leading or trailing whitespace, which is stripped from names.
    """
    if not may_need_strip and _exact_for(cast(Any, kind))(value):
        try:
            return msgspec.convert(value, kind)
        except msgspec.ValidationError, ValueError, RecursionError:
            pass  # perhaps a null for "not set": it is dropped or rejected by name below
    problems: list[str] = []
    try:
        conformed = _conform(value, kind, 0, problems)
        if problems:
            raise BadJson(", ".join(problems))
        return msgspec.convert(conformed, kind)
    except BadJson:
        raise
    except (msgspec.ValidationError, ValueError, RecursionError) as error:
        raise BadJson(str(error)) from error


def without_blocks(value: Any, hint: Any) -> Any:
    """Convert a value from HCL, where a single block looks like a one-element list, to its JSON form.

    Source: ``HookWeakDecodeFromSlice`` in Consul's ``lib/decode``.
    """
    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin in (types.UnionType, Union):
        return without_blocks(value, next((argument for argument in arguments if argument is not type(None)), Any))
    if origin in (list, tuple) and _is_struct(arguments[0]) and isinstance(value, list | dict):
        return [without_blocks(item, arguments[0]) for item in (value if isinstance(value, list) else [value])]
    if (origin is dict or _is_struct(hint)) and isinstance(value, list) and len(value) == 1:
        value = value[0]
    if _is_struct(hint) and isinstance(value, dict):
        hints = {name: entry[1] for name, entry in _fields(hint).items()}
        return {key: without_blocks(item, hints.get(_fold(str(key)), Any)) for key, item in value.items()}
    if origin is dict and isinstance(value, dict):
        return {key: without_blocks(item, arguments[1]) for key, item in value.items()}
    return value


def _is_struct(hint: Any) -> bool:
    return isinstance(hint, type) and issubclass(hint, msgspec.Struct)


def _fold(key: str) -> str:
    return key.replace("_", "").replace("-", "").lower()


_UNSUPPORTED = {_fold(name): (name, alternative) for name, alternative in UNSUPPORTED_FIELDS.items()}


@lru_cache(maxsize=256)
def _fields(kind: type) -> dict[str, tuple[str, Any, bool]]:
    """Return folded spelling -> (wire name, type, whether it is nullable).

    A struct may define class variables: ``aliases`` for other spellings of its fields, ``internal`` for fields that
    users may not set, and ``misplaced_fields`` for fields that users put there by mistake, with advice for each.
    ``text_fields`` maps a numeric field to the field that takes its value if that is a name.
    """
    hints = get_type_hints(kind, include_extras=True)
    fields = {
        _fold(field.encode_name): (field.encode_name, hints[field.name], _nullable(hints[field.name]))
        for field in msgspec.structs.fields(kind)
        if field.name not in getattr(kind, "internal", ())
    }
    for spelling, name in getattr(kind, "aliases", {}).items():
        fields[_fold(spelling)] = fields[_fold(name)]
    return fields


def _nullable(hint: Any) -> bool:
    return hint is Any or hint is None or type(None) in get_args(hint)


@lru_cache(maxsize=1024)
def _shape(hint: Any) -> tuple[Any, tuple[Any, ...], bool]:
    """Return a type's origin and arguments, and whether it is a struct."""
    return get_origin(hint), get_args(hint), _is_struct(hint)


def _conform(value: Any, hint: Any, depth: int, problems: list[str]) -> Any:
    """Rename keys and parse durations according to the type; mismatched values are left for msgspec to reject.

    Errors in field names are added to ``problems``.
    """
    if depth > _MAX_DEPTH:
        raise BadJson("nested too deeply")
    origin, arguments, is_struct = _shape(hint)
    if origin is Annotated:
        return _normalize_value(value, hint.__metadata__)
    if origin in (types.UnionType, Union):
        inner = [argument for argument in arguments if argument not in (type(None), msgspec.UnsetType)]
        return value if value is None or len(inner) > 1 else _conform(value, inner[0], depth, problems)
    if is_struct:
        return _conform_struct(value, hint, depth, problems) if isinstance(value, dict) else value
    if origin in (list, tuple, set, frozenset) and isinstance(value, list):
        return [
            _conform_at(f"[{position}]", item, arguments[0], depth, problems) for position, item in enumerate(value)
        ]
    if origin is dict and isinstance(value, dict):
        return {
            key: _conform_at(f"[{str(key)[:80]!r}]", item, arguments[1], depth, problems)
            for key, item in value.items()
            if item is not None or _nullable(arguments[1])
        }
    if hint is str and isinstance(value, bool | int | float):
        raise ValueError(f'expected a string: write "{json.dumps(value)}"')
    if hint is int and isinstance(value, str):
        advice = f": write {value[:80]} without quotes" if value.isdecimal() else f", not {value[:80]!r}"
        raise ValueError(f"expected a number{advice}")
    return value


def _normalize_value(value: Any, metadata: tuple[Any, ...]) -> Any:
    """Normalize the user's value for an annotated field. Raises ValueError."""
    if DURATION in metadata:
        return input_duration_s(value) if isinstance(value, str | int | float) else value
    clean = _CLEANERS.get(metadata[0])
    return value if clean is None else clean(value)


def _conform_struct(
    value: dict[Any, Any], kind: type[msgspec.Struct], depth: int, problems: list[str]
) -> dict[str, Any]:
    fields = _fields(kind)
    text_fields = getattr(kind, "text_fields", {})
    result: dict[str, Any] = {}
    for key, item in value.items():
        entry = fields.get(_fold(str(key)))
        if entry is not None and isinstance(item, str) and entry[0] in text_fields and not item.isdecimal():
            entry = fields[_fold(text_fields[entry[0]])]
            item = item or None
        if entry is None:
            if _fold(str(key)) in getattr(kind, "internal", ()) and is_neutral(item):
                continue  # Lictor's own programs send complete structs
            problem = _field_problem(str(key), item, fields)
            if problem and (alternative := getattr(kind, "misplaced_fields", {}).get(_fold(str(key)))):
                problem = f"unknown field {str(key)!r}: {alternative}"
            if problem and len(problems) < _PROBLEMS_MAX:
                problems.append(problem)
            continue
        name, hint, nullable = entry
        if item is None and not nullable:
            continue
        conformed = _conform_at(f".{name}", item, hint, depth, problems)
        earlier = result.get(name, conformed)
        if conformed in _EMPTY:  # clients that know two names of a field may send the unused one empty
            conformed = earlier
        if earlier not in (conformed, *_EMPTY) and not warn_if_lenient(f"{name} is given twice; {LAST_WINS}"):
            raise _BadValue(f".{name}", f"it is given twice, the second time as {str(key)[:80]!r}")
        result[name] = conformed
    return result


class _BadValue(ValueError):
    """A value that cannot be parsed, and its path, such as ``.Checks[0].TTL``."""

    def __init__(self, at: str, text: str) -> None:
        super().__init__(f"{at.lstrip('.')}: {text}")
        self.at = at
        self.text = text


def _conform_at(at: str, value: Any, hint: Any, depth: int, problems: list[str]) -> Any:
    """Conform a part of a value. Raises _BadValue."""
    try:
        return _conform(value, hint, depth + 1, problems)
    except _BadValue as error:
        raise _BadValue(at + error.at, error.text) from None
    except BadJson:
        raise
    except ValueError as error:
        raise _BadValue(at, str(error)) from None


def _field_problem(key: str, value: Any, fields: dict[str, tuple[str, Any, bool]]) -> str:
    """Return why a field that is not in ``fields`` is rejected; empty if it can be ignored."""
    name, alternative = _UNSUPPORTED.get(_fold(key), ("", ""))
    if not name and can_ignore(_fold(key), value, fields):
        return ""
    if not name:
        closest = most_similar(_fold(key[:80]), fields)
        return f"unknown field {key[:80]!r}" + (f" (did you mean {fields[closest][0]!r}?)" if closest else "")
    if (
        name == "MeshGateway"
        and isinstance(value, dict)
        and all(mode in ("", *GATEWAY_MODES) for mode in value.values())
    ):
        return ""
    return "" if is_neutral(value) else f"{name} is not supported by Lictor: {alternative}"


_Exact = Callable[[Any], bool]


@lru_cache(maxsize=256)
def _exact_for(kind: Any) -> _Exact:
    """Return a predicate for whether a value needs no conversion: exact keys, and no durations or recursion."""
    return _exact(kind, ()) or _always


def _never(_: Any) -> bool:
    return False


def _always(_: Any) -> bool:
    return True


def _exact(hint: Any, within: tuple[Any, ...]) -> _Exact | None:
    """Walk the type as `_conform` does; None if there are no keys to check."""
    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin is Annotated:
        if DURATION in hint.__metadata__:
            return _never
        return is_clean_host if hint.__metadata__[0] in (HOST, ADDRESS, TAGGED_ADDRESS) else None
    if origin in (types.UnionType, Union):
        return _exact(next((argument for argument in arguments if argument is not type(None)), Any), within)
    if _is_struct(hint):
        if hint in within:
            return _never
        return _exact_struct(hint, (*within, hint))
    if origin in (list, tuple, set, frozenset) and (item := _exact(arguments[0], within)) is not None:
        return partial(_exact_items, item)
    if origin is dict and (item := _exact(arguments[1], within)) is not None:
        return partial(_exact_values, item)
    return None


# A value of the wrong type has no keys to check; the conversion rejects it.


def _exact_items(is_exact: _Exact, value: Any) -> bool:
    return not isinstance(value, list) or all(map(is_exact, value))


def _exact_values(is_exact: _Exact, value: Any) -> bool:
    return not isinstance(value, dict) or all(map(is_exact, value.values()))


def _exact_struct(kind: type, within: tuple[Any, ...]) -> _Exact:
    fields = [(name, _exact(hint, within)) for name, hint, _ in _fields(kind).values()]
    names = frozenset(name for name, _ in fields)
    inner = {name: exact for name, exact in fields if exact is not None}

    def exact(value: Any) -> bool:
        if not isinstance(value, dict):
            return True
        if not names.issuperset(value):
            return False
        for name, item in value.items():
            is_exact = inner.get(name)
            if is_exact is not None and item is not None and not is_exact(item):
                return False
        return True

    return exact
