"""``terminating-gateway``: the external services that an egress gateway forwards to."""

from typing import Any, override

import msgspec

from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.schema import Entry, NamespacedSchema, Problems, count_problems, duplicate_indexes
from raftstate.model.values.clean import clean_host

ALL = "*"
"""As a service name: every service without a sidecar."""
_NO_CREDENTIALS = ("credential injection is not supported: the calling application must send its own credentials", ())


class LinkedService(NamespacedSchema, frozen=True):
    """One of ``Services``. Its files are on the gateway's host."""

    name: str = ""
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    sni: str = msgspec.field(default="", name="SNI")
    disable_auto_host_rewrite: bool = False
    credential: dict[str, Any] | None = None

    unsupported_fields = {"Credential": _NO_CREDENTIALS}

    required_fields = ("Name",)

    @override
    def problems(self) -> Problems:
        if bool(self.cert_file) != bool(self.key_file):
            yield "KeyFile" if self.cert_file else "CertFile", "a client certificate needs both CertFile and KeyFile"

    @override
    def input_problems(self) -> Problems:
        try:
            clean_host(self.sni)
        except ValueError as error:
            yield "SNI", str(error)


class TerminatingEntry(Entry, frozen=True):
    """``terminating-gateway``"""

    services: tuple[LinkedService, ...] | None = None
    credential_injection: dict[str, Any] | None = None

    unsupported_fields = {"CredentialInjection": _NO_CREDENTIALS}

    @override
    def problems(self) -> Problems:
        yield from count_problems(self.services, "Services")
        services = self.services or ()
        for number in duplicate_indexes(service.name.lower() for service in services):
            text = f"{services[number].name!r} is listed twice: merge its settings into one item"
            yield f"Services[{number}].Name", text


TERMINATING_GATEWAY = Kind(
    "terminating-gateway",
    TerminatingEntry,
    read="service",
    write="mesh",
    level=1,
    destination_fields=("Services.Name",),
    editor=EditorHelp(
        label="Terminating gateway",
        description="Forwards mesh traffic to external services, which have no sidecar.",
        fields={
            "Services": "the external services, by Name; use * for all services without a sidecar",
            "SNI": "originate TLS with this server name",
            "CAFile": "originate TLS, and trust the CAs in this file on the gateway's host",
            "DisableAutoHostRewrite": "keep the caller's Host header",
        },
        template={"Services": [{"Name": "database"}]},
    ),
)
