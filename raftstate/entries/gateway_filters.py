"""``ClientAddresses``, ``ForwardAuth`` and ``Compression`` in gateway entries: schemas and validation. Pure."""

import re
from typing import override

import msgspec

from raftstate.entries.http_validation import header_change_problems
from raftstate.entries.schema import Duration, Problems, Schema, count_problems
from raftstate.model.proxy.gateway_filters import ClientAddresses, Compression, ForwardAuth
from raftstate.model.proxy.plan import HeaderChange
from raftstate.model.values.address import is_network
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.values.listener_name import is_listener

AUTH_TIMEOUT_S = 5.0
_TARGET = re.compile(r'/[!"$-~]{0,2048}')
_URL = re.compile(r'(?:https?:/)?/[!"$-~]{0,2048}')
_MEDIA_TYPE = re.compile(r"[\w.+-]+/(?:[\w.+-]+|\*)", re.ASCII)


class ClientAddressesFilter(Schema, frozen=True):
    """``ClientAddresses`` of a rule or a listener."""

    allow: tuple[str, ...] = ()
    deny: tuple[str, ...] = ()

    @override
    def problems(self) -> Problems:
        if not self.allow and not self.deny:
            yield "", "must list an address in Allow or Deny"
        for field, networks in (("Allow", self.allow), ("Deny", self.deny)):
            yield from count_problems(networks, field)
            for network in networks:
                if not is_network(network):
                    yield field, f"{network[:80]!r} is neither an IP address nor a network such as 10.0.0.0/8"

    def compiled(self) -> ClientAddresses:
        """Return the lists as a gateway receives them."""
        return ClientAddresses(self.allow, self.deny)


class ForwardAuthFilter(Schema, frozen=True):
    """``ForwardAuth`` of a rule."""

    service: str = ""
    path: str = "/"
    timeout: Duration = 0
    copy_headers: tuple[str, ...] = ()
    sign_in_url: str = msgspec.field(default="", name="SignInURL")

    required_fields = ("Service",)

    @override
    def problems(self) -> Problems:
        if self.service == "*" or is_listener(self.service):
            yield "Service", f"{self.service[:80]!r} is not the name of a service"
        if not _TARGET.fullmatch(self.path):
            yield "Path", f"{self.path[:80]!r} must begin with '/' and have no spaces, '#' or non-ASCII characters"
        if self.sign_in_url and not _URL.fullmatch(self.sign_in_url):
            yield "SignInURL", f"{self.sign_in_url[:80]!r} is neither a path nor an http or https URL"
        yield from count_problems(self.copy_headers, "CopyHeaders")
        for _, text in header_change_problems(HeaderChange(remove=self.copy_headers)):
            yield "CopyHeaders", text

    def compiled(self) -> ForwardAuth:
        """Return the settings as a gateway receives them."""
        timeout_s = parse_duration_s(self.timeout) or AUTH_TIMEOUT_S
        return ForwardAuth(self.service, self.path, timeout_s, self.copy_headers, self.sign_in_url)


class CompressionFilter(Schema, frozen=True):
    """``Compression`` of a rule."""

    min_size: int = 1024
    content_types: tuple[str, ...] = ()
    authenticated: bool = False

    @override
    def problems(self) -> Problems:
        if self.min_size < 0:
            yield "MinSize", f"{self.min_size} must not be negative"
        yield from count_problems(self.content_types, "ContentTypes")
        for item in self.content_types:
            if not _MEDIA_TYPE.fullmatch(item):
                yield "ContentTypes", f"{item[:80]!r} is not a media type such as application/json or text/*"

    def compiled(self) -> Compression:
        """Return the settings as a gateway receives them."""
        return Compression(self.min_size, tuple(item.lower() for item in self.content_types), self.authenticated)
