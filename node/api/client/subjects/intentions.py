"""Intentions."""

from collections.abc import Iterable

from node.api.client.subject import Body, Params, Read, Subject, quote, require_utf8
lazy from node.api.client.results import EnforcementReport, IntentionCheck, IntentionRow

INTENTIONS_PATH = "/v1/connect/intentions"
EXACT_PATH = f"{INTENTIONS_PATH}/exact"


class Intentions(Subject):
    """``api.intentions``."""

    def all(self) -> Read[list[IntentionRow]]:
        """All intentions."""
        return self._read(INTENTIONS_PATH)

    def to_services(self, services: Iterable[str]) -> Read[list[IntentionRow]]:
        """At least the intentions to these services and their instances. Consul returns all."""
        return self._read(INTENTIONS_PATH, [("destination", name) for name in services])

    def by_id(self, id: str) -> Read[IntentionRow]:
        """One intention."""
        return self._read(f"{INTENTIONS_PATH}/{quote(id)}")

    def exact(self, source: str, destination: str) -> Read[IntentionRow]:
        """The intention with exactly these names. Older releases of Consul lack this route."""
        return self._read(EXACT_PATH, _pair(source, destination))

    def matching(self, by: str, name: str) -> Read[dict[str, list[IntentionRow]]]:
        """The intentions that apply to a name as their ``source`` or ``destination``."""
        return self._read(f"{INTENTIONS_PATH}/match", {"by": by, "name": name})

    def check(
        self, source: str, destination: str, port: str | None = None, *, revocations: bool = False
    ) -> Read[IntentionCheck]:
        """Whether a call would be allowed."""
        params = _pair(source, destination)
        if port is not None:
            params["port"] = port
        if revocations:
            params["revocations"] = ""
        return self._read(f"{INTENTIONS_PATH}/check", params)

    def enforcement(self, params: Params) -> Read[EnforcementReport]:
        """Whether the proxies have applied what is stored."""
        return self._read("/v1/connect/enforcement", params)

    def create(self, body: Body) -> None:
        """Create an intention that does not exist yet."""
        self._sender.write("POST", INTENTIONS_PATH, body)

    def update(self, id: str, body: Body) -> None:
        """Replace an intention."""
        self._sender.put(f"{INTENTIONS_PATH}/{quote(id)}", body)

    def delete(self, id: str) -> None:
        """Delete an intention."""
        self._sender.write("DELETE", f"{INTENTIONS_PATH}/{quote(id)}")

    def put_exact(self, source: str, destination: str, body: Body) -> None:
        """Create or replace the intention with these names."""
        require_utf8(source + destination)
        self._sender.put(EXACT_PATH, body, _pair(source, destination))

    def delete_exact(self, source: str, destination: str) -> None:
        """Delete the intention with these names."""
        self._sender.write("DELETE", EXACT_PATH, params=_pair(source, destination))


def _pair(source: str, destination: str) -> dict[str, str]:
    return {"source": source, "destination": destination}
