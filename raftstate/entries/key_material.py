"""Certificates and private keys in configuration entries. Pure.

Only the fields in `SECRET_FIELDS` may hold a private key, and they are sealed (encrypted) before they reach the log.
A key that was pasted into a certificate field is removed from it. A key in any other field is rejected.
"""

import base64
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from raftstate.entries.kinds.acme_certificate import ACCOUNT_KEY, ACME_CERTIFICATE
from raftstate.entries.kinds.acme_dns import TSIG_KEY
from raftstate.entries.kinds.api_gateway import API_GATEWAY
from raftstate.entries.kinds.certificates import CERTIFICATE_FIELD, INLINE_CERTIFICATE, KEY_FIELD, SEALED
from raftstate.entries.kinds.jwt_provider import JWT_PROVIDER
from raftstate.entries.schema import Problems
from raftstate.model.values import pem
from raftstate.model.values.private_keys import JWK_PRIVATE_MEMBERS, from_base64, has_private_key, redacted

Entry = Mapping[str, Any]

SECRET_FIELDS = {INLINE_CERTIFICATE.name: (KEY_FIELD,), ACME_CERTIFICATE.name: (ACCOUNT_KEY, TSIG_KEY)}
"""By kind, the paths of the fields that are stored sealed."""
_LISTS, _MAPS = (list, tuple), (dict, Mapping)
_TRUSTED_CA = "JSONWebKeySet.Remote.JWKSCluster.TLSCertificates.TrustedCA"
_BASE64_FIELD = f"{_TRUSTED_CA}.InlineBytes"
_CERTIFICATE_FIELDS = {
    INLINE_CERTIFICATE.name: (CERTIFICATE_FIELD,),
    ACME_CERTIFICATE.name: ("DirectoryCACert",),
    API_GATEWAY.name: ("Listeners.TLS.ClientValidation.CACert",),
    JWT_PROVIDER.name: (f"{_TRUSTED_CA}.InlineString", _BASE64_FIELD),
}
"""By kind, the paths of the fields that hold certificates in PEM format."""
_EXPOSED_KEY_ERROR = (
    "has a private or shared key, which would be stored unencrypted and returned by the API: remove it. A gateway's "
    f"key belongs in {KEY_FIELD} of an {INLINE_CERTIFICATE.name}"
)


def with_normalized_certificates(kind: str, entry: Entry) -> dict[str, Any]:
    """Return a new entry whose certificate fields hold only certificates, in a form that every parser reads.

    An ``inline-certificate`` without a ``PrivateKey`` gets the key that is found in its ``Certificate``.
    """
    result = _normalized(kind, entry)
    lacks_key = kind == INLINE_CERTIFICATE.name and not entry.get(KEY_FIELD)
    if lacks_key and (key := pem.private_keys(str(entry.get(CERTIFICATE_FIELD)))):
        result[KEY_FIELD] = key
    return result


def private_key_problems(kind: str, entry: Entry) -> Problems:
    """Yield each field that holds a private key and would not be sealed. The field paths never contain the key."""
    return ((path, _EXPOSED_KEY_ERROR) for path in _key_paths(with_secret(kind, entry, lambda secret: "")))


def exposes_key(kind: str, entry: Entry) -> bool:
    """Whether a stored entry holds a private key or a secret in plain text."""
    return any(private_key_problems(kind, entry)) or with_secret(kind, entry, _only_sealed) != entry


def sanitized(kind: str, entry: Entry) -> dict[str, Any]:
    """Return a stored entry that is safe to expose: with normalized certificates, and without any unsealed key."""
    result = with_secret(kind, _normalized(kind, entry), _only_sealed)
    return dict(without_private_keys(result)) if may_hold_key(result) else result


def with_secret(kind: str, entry: Entry, change: Callable[[str], str]) -> dict[str, Any]:
    """Return an entry with ``change`` applied to each of its secret fields."""
    for path in SECRET_FIELDS.get(kind, ()):
        entry = _map_strings(entry, path.split("."), change)
    return dict(entry)


def without_secrets(kind: str, entry: Entry) -> dict[str, Any]:
    """Return an entry without its secret fields, as the API shows it."""
    for path in SECRET_FIELDS.get(kind, ()):
        entry = with_field(entry, path, None)
    return dict(entry)


def field_of(entry: Entry, path: str) -> str | None:
    """Return the string at a path: "" if it is not set, and None if the object that would hold it is absent."""
    name, _, rest = path.partition(".")
    if not rest:
        return str(entry.get(name) or "")
    return field_of(entry[name], rest) if entry.get(name) else None


def with_field(entry: Entry, path: str, value: str | None) -> dict[str, Any]:
    """Return an entry with the field at ``path`` set to ``value``, or removed if ``value`` is None.

    The entry is unchanged if the field's parent is absent.
    """
    name, _, rest = path.partition(".")
    if rest:
        return {**entry, name: with_field(entry[name], rest, value)} if entry.get(name) else dict(entry)
    return {key: entry[key] for key in entry if key != name} if value is None else {**entry, name: value}


def certificate_fields(kind: str, entry: Entry) -> Iterator[tuple[str, str]]:
    """Yield the path and the PEM text of each certificate field that is set."""
    for path in _CERTIFICATE_FIELDS.get(kind, ()):
        for value in filter(None, _values(entry, path.split("."))):
            yield path, _decoded(value) if path == _BASE64_FIELD else value


def without_private_keys(value: Any) -> Any:
    """Return a JSON value with the private keys removed from all of its strings."""
    if isinstance(value, str):
        return redacted(value)
    if isinstance(value, list | tuple):
        return type(value)(map(without_private_keys, value))
    if isinstance(value, Mapping):
        private = JWK_PRIVATE_MEMBERS if "kty" in value else ()
        return {redacted(key): without_private_keys(item) for key, item in value.items() if key not in private}
    return value


def may_hold_key(entry: Entry) -> bool:
    """Whether a value has a private key or a JSON Web Key. This is much faster than locating or removing one."""
    texts: set[str] = set()
    values: list[Any] = [entry]
    for value in values:
        if isinstance(value, str):
            texts.add(value)
        elif isinstance(value, _LISTS):
            values += value
        elif isinstance(value, _MAPS):
            if "kty" in value:
                return True
            texts.update(value)
            values += value.values()
    return any(map(has_private_key, map(str, texts)))


def _key_paths(entry: Entry) -> Iterator[str]:
    if not may_hold_key(entry):
        return
    pending: list[tuple[str, Any]] = [("", entry)]  # no recursion: the depth of a new entry is not bounded yet
    while pending:
        path, value = pending.pop()
        if isinstance(value, str) and has_private_key(value):
            yield path
        elif isinstance(value, list | tuple):
            pending += ((f"{path}[{number}]", item) for number, item in enumerate(value))
        elif isinstance(value, Mapping):
            for key, item in value.items():
                if has_private_key(str(key)) or ("kty" in value and key in JWK_PRIVATE_MEMBERS):
                    yield path
                else:
                    pending.append((f"{path}.{key}" if path else str(key), item))


def _only_sealed(secret: str) -> str:
    return secret if secret.startswith(SEALED) else ""


def _normalized(kind: str, entry: Entry) -> dict[str, Any]:
    for path in _CERTIFICATE_FIELDS.get(kind, ()):
        entry = _map_strings(entry, path.split("."), _normalized_base64 if path == _BASE64_FIELD else _normalized_pem)
    return dict(entry)


def _normalized_pem(text: str) -> str:
    """Return only the certificates of a text. A text that needs no change keeps its comments and line endings."""
    certificates = [block for block in pem.blocks(text) if block.is_certificate and not has_private_key(block.text)]
    if not certificates or pem.is_truncated(text):
        return text  # validation rejects it
    lines = "\n" + text.replace("\r\n", "\n") + "\n"
    is_strict = all(f"\n{item.text}" in lines for item in certificates)
    return text if is_strict and text.isascii() and not has_private_key(text) else pem.join_blocks(certificates)


def _normalized_base64(encoded: str) -> str:
    text = _decoded(encoded)
    result = _normalized_pem(text)
    return encoded if result == text else base64.b64encode(result.encode()).decode()


def _decoded(encoded: str) -> str:
    return from_base64(encoded).decode(errors="replace")


def _values(value: Any, path: list[str]) -> Iterator[str]:
    """Yield the strings at a path. Where the path crosses a list, every item is visited."""
    if isinstance(value, list | tuple):
        for item in value:
            yield from _values(item, path)
    elif path and isinstance(value, Mapping):
        yield from _values(value.get(path[0]), path[1:])
    elif not path and isinstance(value, str):
        yield value


def _map_strings(value: Any, path: list[str], change: Callable[[str], str]) -> Any:
    """Return a value with ``change`` applied to the strings at a path."""
    if not path:
        return change(value) if isinstance(value, str) else value
    if isinstance(value, list | tuple):
        return type(value)(_map_strings(item, path, change) for item in value)
    if isinstance(value, Mapping) and path[0] in value:
        return {**value, path[0]: _map_strings(value[path[0]], path[1:], change)}
    return value
