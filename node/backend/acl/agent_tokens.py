"""The tokens that an agent uses itself."""

import logging
from pathlib import Path

import msgspec

from node.backend.acl.tokens import hash_secret
from node.config.token_kinds import TOKEN_KINDS, token_kind
from node.host.files import update_private
from node.host.stored_files import json_of, read_stored

log = logging.getLogger("lictor.acl")


class AgentTokens:
    """The tokens that an operator has set for this agent, in a file that only its owner can read.

    ``default`` is used for requests without a token, and for registrations that were made without one; ``dns`` for
    DNS. The agent's heartbeats and checks need none: its certificate suffices.
    """

    RECOVERY = "agent_recovery"
    RECOVERY_WARNING = (
        "the agent_recovery token has no effect: Lictor does not grant it any permission. For emergency access, use "
        "a token with agent:write"
    )
    _PREFIX = "secret:"
    """Marks a value as a secret. A value without it is a hash, as stored by older releases."""

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._by_kind: dict[str, str] = {}
        if path is not None:
            advice = "Remove it, and set the agent's tokens again"
            self._by_kind = read_stored(path, json_of(dict[str, str]), advice) or {}
        if missing := self.without_secret():
            log.warning(
                "acl: set these agent tokens again, so that the agent can send them to the servers (lictor acl "
                "set-agent-token KIND SECRET): %s",
                ", ".join(missing),
            )

    def without_secret(self) -> list[str]:
        """Return the token kinds for which an older release stored only the hash."""
        return [kind for kind, stored in self._by_kind.items() if not stored.startswith(self._PREFIX)]

    def in_use(self) -> dict[str, str]:
        """Return the hashes of the tokens that are set and that the agent uses, by kind."""
        kinds_in_use = ("default", "dns", "config_file_service_registration")
        return {kind: self.hash_for(kind) for kind in kinds_in_use if kind in self._by_kind}

    def secret_for(self, kind: str) -> str:
        """Return the secret to use, empty for none."""
        value = self._by_kind.get(kind) or self._by_kind.get("default", "")
        return value.removeprefix(self._PREFIX) if value.startswith(self._PREFIX) else ""

    def replication_secret(self) -> str:
        """Return the ``replication`` token's secret, empty for none. It does not fall back to ``default``."""
        return self.secret_for("replication") if "replication" in self._by_kind else ""

    def hash_for(self, kind: str) -> str:
        """Return the hash of the secret to use, empty for none."""
        if secret := self.secret_for(kind):
            return hash_secret(secret)
        return self._by_kind.get(kind) or self._by_kind.get("default", "")

    def set(self, kind: str, secret: str) -> None:
        """Set a token, durably; an empty secret clears it. Raises KeyError for an unknown kind, OSError."""
        kind = token_kind(kind)
        if kind not in TOKEN_KINDS:
            raise KeyError(kind)
        by_kind = dict(self._by_kind)  # in the same order, so that an unchanged token needs no room on the disk
        if secret:
            by_kind[kind] = self._PREFIX + secret
        else:
            by_kind.pop(kind, None)
        if self._path is not None:
            update_private(self._path, msgspec.json.encode(by_kind))
        self._by_kind = by_kind
