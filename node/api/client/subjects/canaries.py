"""Canary rollouts."""

from typing import cast

from node.api.client.subject import Body, Read, Subject, quote
lazy from node.api.client.results import CanaryStatus, StartedCanary


class Canaries(Subject):
    """``api.canaries``."""

    def all(self) -> Read[list[CanaryStatus]]:
        """All rollouts."""
        return self._read("/v1/canaries")

    def status(self, service: str) -> Read[CanaryStatus]:
        """A service's rollout."""
        return self._read(_path(service))

    def start(self, service: str, body: Body, *, dry_run: bool) -> StartedCanary:
        """Start a rollout."""
        return cast("StartedCanary", self._call("PUT", _path(service), body, {"dry-run": "true"} if dry_run else {}))

    def change(self, service: str, action: str) -> CanaryStatus:
        """Pause, resume, promote or abort a rollout."""
        return cast("CanaryStatus", self._call("POST", _path(service), {"Action": action}))

    def reset(self, service: str) -> bool:
        """Remove a rollout; return whether there was one."""
        return cast("bool", self._call("DELETE", _path(service)))


def _path(service: str) -> str:
    return f"/v1/canary/{quote(service)}"
