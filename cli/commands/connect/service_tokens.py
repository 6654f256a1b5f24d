"""Finds the ACL token of each service of a shared proxy.

Other commands default to the host's best token, which on a server is a management token. A proxy never does.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from cli.api.client import Api
from cli.api.connection import setting
from cli.api.host_defaults import data_dir, is_host_agent, proxy_token_file
from cli.errors import CliError, UserFacingError
from cli.terminal.flags import Args
from node.host.directory import HostDirectory
from node.host.host_tokens import DNS, instance_token, service_token
from node.host.paths import is_dir


class ServiceTokens:
    """API clients with the right tokens. Files are read each time, so that a replaced token is found."""

    def __init__(self, args: Args) -> None:
        """Raises UserFacingError if the flags are unusable."""
        self._args = args.without("token", "token-file")
        self._fallback = args if setting(args, "token") or setting(args, "token-file") else None
        """The flags, if they or the environment give a token."""
        self._directory = HostDirectory(data_dir()).tokens if is_host_agent(setting(args, "http-addr")) else None
        if args.given("token-dir"):
            self._directory = Path(args.text("token-dir"))
            if not is_dir(self._directory):
                raise CliError(f"-token-dir {self._directory} is not a directory")
        _ = self._default().endpoint

    def instance_file(self, instance: str) -> Path | None:
        """Return the token file of an instance, if it has one."""
        return self._file("", instance)

    def for_sidecar(self, service: str, instance: str) -> tuple[Api, str]:
        """Return a sidecar's client, and a description of its token. Raises UserFacingError."""
        if (file := self._file(service, instance)) is not None:
            return self._with(file), f"the ACL token in {file}"
        api = self._default()
        token = "the ACL token that was given to the whole process" if api.token else "no ACL token"
        return api, token + (f" ({self._directory} has no {service_token(service)})" if self._directory else "")

    def for_listing(self) -> Iterator[Api]:
        """Yield the clients that may be able to list the agent's sidecars, which needs only ``service:read``."""
        if self._fallback is not None:
            yield self._default()
        for pattern in (DNS, service_token("*"), instance_token("*")):
            for file in sorted(self._directory.glob(pattern)) if self._directory else ():
                with suppress(UserFacingError):  # the sidecar that needs this file reports it
                    yield self._with(file)
        yield self._anonymous()

    def _file(self, service: str, instance: str) -> Path | None:
        return self._directory and proxy_token_file(self._directory, service, instance)

    def _with(self, file: Path) -> Api:
        return Api.of(self._args.with_values({"token-file": str(file)}))

    def _default(self) -> Api:
        return Api.of(self._fallback) if self._fallback is not None else self._anonymous()

    def _anonymous(self) -> Api:
        return Api.of(self._args.with_values({"token": ""}))
