"""The configuration of Consul's Vault CA provider, as Lictor uses it. Pure.

Source: Consul's reference, "Vault as a service mesh certificate authority".
"""

import posixpath
import re
from collections.abc import Mapping
from typing import Any, override
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import fields, replace

from node.errors import BadRequest
from raftstate.model.values.durations import format_duration, parse_duration_s
from raftstate.model.values.input_warnings import warn
from raftstate.model.values.neutral import is_neutral

VAULT = "vault"
BUILT_IN = "consul"
HIDDEN = "hidden"
"""What the API shows in place of a secret. Sent back, it stands for the stored secret."""
TTL_S_MIN = 3600.0
CREDENTIAL_DIRECTORIES = ("/etc/lictor/vault/", "/run/secrets/", "/var/run/secrets/")
"""Where the API may name credential files. Otherwise its caller could have any file sent to any address."""

_LOGIN_FILES = {
    "approle": {"role_id_file_path": "role_id", "secret_id_file_path": "secret_id"},
    "jwt": {"path": "jwt"},
    "kubernetes": {"token_path": "jwt"},
}
"""By auth method: the parameters that name a file, and the field of the login that gets its content."""
_SERVICE_ACCOUNT_FILE = "/var/run/secrets/kubernetes.io/serviceaccount/token"
_CLOUD_PROOFS = {"aws": ("pkcs7", "iam_request_headers", "identity"), "azure": ("jwt",), "gcp": ("jwt",)}
"""Auth methods that work only if the parameters contain the finished proof."""
_USER_IN_PATH = ("userpass", "ldap", "okta", "radius")
_PUBLIC_PARAMS = ("role", "name", "username", *(name for files in _LOGIN_FILES.values() for name in files))
_PATH = re.compile(r"[\w@-][\w@.-]*(/[\w@-][\w@.-]*)*")
_NO_SECOND_MOUNT = "Lictor signs leaf certificates itself, so Vault needs no intermediate mount"
_NO_EFFECT = {
    "intermediatepkipath": _NO_SECOND_MOUNT,
    "intermediatepkinamespace": _NO_SECOND_MOUNT,
    "rootcertttl": "Lictor does not create a root in Vault",
    "privatekeytype": "the CA always uses EC P-256 keys",
    "privatekeybits": "the CA always uses EC P-256 keys",
    "csrmaxpersecond": "this limit is not applied",
    "csrmaxconcurrent": "this limit is not applied",
}


class AuthMethod(msgspec.Struct, frozen=True, omit_defaults=True, rename="pascal"):
    """How to log in to Vault."""

    type: str
    mount_path: str = ""
    params: dict[str, Any] = {}

    @property
    def login_path(self) -> str:
        user = f"/{self.params.get('username', '')}" if self.type in _USER_IN_PATH else ""
        return f"auth/{self.mount_path.strip('/') or self.type}/login{user}"

    @property
    def files(self) -> dict[str, str]:
        """The fields of the login that are read from files, with their paths."""
        defaults = {"token_path": _SERVICE_ACCOUNT_FILE}
        paths = {
            field: self.params.get(name) or defaults.get(name)
            for name, field in _LOGIN_FILES.get(self.type, {}).items()
        }
        return {field: str(path) for field, path in paths.items() if path and not self.params.get(field)}

    @property
    def literal_fields(self) -> dict[str, Any]:
        """The other fields of the login."""
        return {name: value for name, value in self.params.items() if name not in _LOGIN_FILES.get(self.type, ())}


class VaultSettings(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True, rename="pascal"):
    """Where Vault is, and how to authenticate to it."""

    address: str
    root_pki_path: str = msgspec.field(name="RootPKIPath")
    ttl: str = msgspec.field(name="IntermediateCertTTL")
    token: str = ""
    token_file: str = ""
    auth_method: AuthMethod | None = None
    namespace: str = ""
    root_pki_namespace: str = msgspec.field(default="", name="RootPKINamespace")
    ca_file: str = msgspec.field(default="", name="CAFile")
    ca_path: str = msgspec.field(default="", name="CAPath")
    cert_file: str = ""
    key_file: str = ""
    tls_server_name: str = msgspec.field(default="", name="TLSServerName")
    tls_skip_verify: bool = msgspec.field(default=False, name="TLSSkipVerify")

    @override
    def __repr__(self) -> str:
        return f"VaultSettings({self.public()})"

    def public(self) -> dict[str, Any]:
        """Return the settings as the API shows them."""
        method = self.auth_method
        if method is not None:
            params = {name: value if name in _PUBLIC_PARAMS else HIDDEN for name, value in method.params.items()}
            method = replace(method, params=params)
        return dict(msgspec.to_builtins(replace(self, token=self.token and HIDDEN, auth_method=method)))

    @property
    def credential_files(self) -> set[str]:
        """The files whose content is sent to Vault."""
        return {*(self.auth_method.files.values() if self.auth_method else ()), self.token_file} - {""}

    @property
    def server(self) -> tuple[object, ...]:
        """The settings that decide who receives the credentials."""
        return self.address, self.ca_file, self.ca_path, self.tls_server_name, self.tls_skip_verify


def fold(key: str) -> str:
    """Return the form in which ``RootPKIPath`` and ``root_pki_path`` are equal."""
    return key.replace("_", "").lower()


def _by_field(kind: type[msgspec.Struct], table: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    """Return the values of a struct's fields by their canonical names, and warn of other keys."""
    names = {fold(field.encode_name): field.encode_name for field in fields(kind)}
    known = {}
    for key, value in table.items():
        if fold(key) in names:
            if value not in (None, ""):
                is_block = isinstance(value, list) and len(value) == 1  # an HCL block in its JSON form
                known[names[fold(key)]] = value[0] if is_block else value
        elif not is_neutral(value):
            warn(f"{prefix}{key[:80]} has no effect: {_NO_EFFECT.get(fold(key), 'Lictor has no such Vault setting')}")
    return known


def parse_vault(config: Mapping[str, Any], prefix: str = "Config.") -> VaultSettings:
    """Read a provider configuration in any of Consul's spellings. Raises BadRequest, which contains no secret."""
    known = {"IntermediateCertTTL": "8760h"} | _by_field(VaultSettings, config, prefix)
    if isinstance(method := known.get("AuthMethod"), Mapping):
        known["AuthMethod"] = _by_field(AuthMethod, method, f"{prefix}AuthMethod.") or None
    try:
        settings = msgspec.convert(known, VaultSettings, strict=False)
        ttl_s = parse_duration_s(settings.ttl)
    except msgspec.ValidationError as error:
        raise BadRequest(f"invalid Vault configuration: {str(error).replace('$.', '')}") from None
    except ValueError as error:
        raise BadRequest(f"IntermediateCertTTL: {error}") from None
    if ttl_s < TTL_S_MIN:
        raise BadRequest("IntermediateCertTTL must be at least 1h")
    address = settings.address.rstrip("/")
    path = settings.root_pki_path.strip("/")
    settings = replace(settings, address=address, root_pki_path=path, ttl=format_duration(ttl_s))
    if problem := _problem(settings):
        raise BadRequest(problem)
    if settings.auth_method is not None and "TokenDirs" in settings.auth_method.params:
        warn(f"{prefix}AuthMethod.Params.TokenDirs has no effect: the directories of credential files are fixed")
    if settings.tls_skip_verify:
        warn(f"{prefix}TLSSkipVerify sends Vault's credentials to a server that is not verified: use CAFile instead")
    return settings


def _is_url(text: str) -> bool:
    try:
        url = urlsplit(text)
        is_plain = url.port != 0 and not (url.query or url.fragment or "@" in url.netloc)
    except ValueError:
        return False
    return is_plain and url.scheme in ("http", "https") and bool(url.hostname)


def _problem(settings: VaultSettings) -> str:
    method = settings.auth_method
    if not _is_url(settings.address):
        return "Address must be a URL such as https://vault.example.com:8200"
    if not _PATH.fullmatch(settings.root_pki_path):
        return "RootPKIPath must be the path of a PKI secrets engine, such as pki"
    if sum(map(bool, (settings.token, settings.token_file, method))) != 1:
        return "set exactly one of Token, TokenFile and AuthMethod"
    if bool(settings.cert_file) != bool(settings.key_file):
        return "CertFile and KeyFile must be set together"
    if method is None:
        return ""
    if not _PATH.fullmatch(method.login_path):
        return "AuthMethod needs a valid Type and MountPath, and a username if its type has one"
    if method.type in _CLOUD_PROOFS and not method.params.keys() & _CLOUD_PROOFS[method.type]:
        return f"AuthMethod {method.type} is not supported: let Vault Agent log in, and set TokenFile to its sink"
    return ""


def from_api(new: VaultSettings, stored: VaultSettings | None, configured: VaultSettings | None) -> VaultSettings:
    """Return settings from the API with their hidden secrets filled in. Raises BadRequest.

    ``configured``: those of this server's configuration file. A caller can neither read stored secrets and the
    servers' files, nor have them sent to another server.
    """
    known = [item for item in (stored, configured) if item is not None and item.server == new.server]
    for path in new.credential_files.difference(*(item.credential_files for item in known)):
        if not posixpath.normpath(path).startswith(CREDENTIAL_DIRECTORIES):
            raise BadRequest(f"credential files must be in {', '.join(CREDENTIAL_DIRECTORIES)}, not at {path[:200]}")
    old = stored if stored in known else None

    def revealed(name: str, value: Any, before: Any) -> Any:
        if value == HIDDEN and before in (None, ""):
            raise BadRequest(f"{name} is {HIDDEN!r}, but none is stored for this Address and these TLS settings")
        return before if value == HIDDEN else value

    if (method := new.auth_method) is not None:
        before = old.auth_method.params if old and old.auth_method else {}
        params = {name: revealed(name, value, before.get(name)) for name, value in method.params.items()}
        method = replace(method, params=params)
    return replace(new, token=revealed("Token", new.token, old and old.token), auth_method=method)
