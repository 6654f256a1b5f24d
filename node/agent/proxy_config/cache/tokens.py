"""The ACL token of each sidecar: watched for as long as the sidecar is cached, and its permissions saved on disk.

The saved permissions let a restarted agent authorize the sidecar without servers. Only the secret's hash is saved.
"""

import asyncio
from collections.abc import Callable, Container
from functools import partial

import msgspec

from node.agent.proxy_config.cache.files import CacheFiles
from node.backend.acl.access_control import AccessControl
from node.backend.acl.permissions import Permission, first_missing
from node.backend.acl.tokens import Principal
from node.jobs import AgentJob
from node.tasks import Tasks
from proxy.net.jobs import record_success
from raftstate.model.rows.acl import ANONYMOUS_ID, Grants

FOLDER = "tokens"


class TokenFile(msgspec.Struct, frozen=True):
    """The token that a sidecar last opened its stream with."""

    sidecar_id: str
    secret_hash: str
    accessor_id: str
    needs: tuple[Permission, ...]
    """The permissions that the stream requires."""
    is_default: bool = False
    """Whether the sidecar sent no token, so that the agent's default token is used."""
    grants: Grants | None = None
    """None once the token has been rejected."""


class SidecarTokens:
    """Watches the tokens. ``on_rejected`` is called with a sidecar's id and a sentence that names its token."""

    def __init__(
        self, files: CacheFiles, access: AccessControl | None, on_rejected: Callable[[str, str], None]
    ) -> None:
        self._files = files
        self._access = access
        self._on_rejected = on_rejected
        self._tokens: dict[str, TokenFile] = {}
        self._errors: dict[str, str] = {}
        """By sidecar: why its token was rejected."""
        self._watch_tasks: dict[str, asyncio.Task[None]] = {}
        self._tasks = Tasks("sidecar tokens")

    async def start(self, cached: Container[str]) -> None:
        """Read the files, and watch the tokens of the sidecars that are ``cached``."""
        if (access := self._access) is None:
            return
        for token in await asyncio.to_thread(self._files.load, FOLDER, TokenFile):
            if token.sidecar_id in cached:
                self._start_watch(access, token)
            else:
                self._files.put(FOLDER, token.sidecar_id, None)

    async def stop(self) -> None:
        """Stop watching. The files stay."""
        await self._tasks.close()

    def watch(
        self,
        access: AccessControl,
        sidecar_id: str,
        secret: str,
        principal: Principal,
        permissions: tuple[Permission, ...],
    ) -> None:
        """Watch the token of a stream that has opened, replacing the sidecar's previous one."""
        hashed = access.hash_for(secret)
        grants = self.saved_grants(hashed)
        self._start_watch(
            access, TokenFile(sidecar_id, hashed, principal.accessor_id, permissions, not secret, grants)
        )
        self._write(sidecar_id)

    def recheck(self) -> None:
        """Check the accepted tokens again, after the agent's default token or the default policy has changed."""
        if (access := self._access) is None:
            return
        for token in [token for token in self._tokens.values() if token.sidecar_id not in self._errors]:
            self._follow_default(access, token.sidecar_id)
            self._start_watch(access, self._tokens[token.sidecar_id])

    def forget(self, sidecar_id: str) -> None:
        """Stop watching a sidecar's token, and remove its file."""
        if (task := self._watch_tasks.pop(sidecar_id, None)) is not None:
            task.cancel()
        self._tokens.pop(sidecar_id, None)
        self._errors.pop(sidecar_id, None)
        self._files.put(FOLDER, sidecar_id, None)

    def accessor_of(self, sidecar_id: str) -> str:
        """Return the accessor ID of a sidecar's token; empty if it is not known."""
        token = self._tokens.get(sidecar_id)
        return token.accessor_id if token is not None else ""

    def hash_of(self, sidecar_id: str) -> str:
        """Return the hash of the token of a sidecar that is watched."""
        return self._tokens[sidecar_id].secret_hash

    def error(self, sidecar_id: str, hashed: str) -> str:
        """Return why a sidecar's token was rejected, or an empty string if ``hashed`` is not that token's hash."""
        token = self._tokens.get(sidecar_id)
        return self._errors.get(sidecar_id, "") if token is not None and token.secret_hash == hashed else ""

    def saved_grants(self, hashed: str) -> Grants | None:
        """Return the permissions that were saved for a token, to authorize it while no server responds."""
        return next(
            (token.grants for token in self._tokens.values() if token.secret_hash == hashed and token.grants), None
        )

    def _start_watch(self, access: AccessControl, token: TokenFile) -> None:
        if (task := self._watch_tasks.get(token.sidecar_id)) is not None:
            task.cancel()
        self._tokens[token.sidecar_id] = token
        self._errors.pop(token.sidecar_id, None)
        self._watch_tasks[token.sidecar_id] = self._tasks.start_job(
            AgentJob.PROXY_TOKEN, partial(self._watch, access, token.sidecar_id)
        )

    def _update(self, sidecar_id: str, **fields: object) -> None:
        token = msgspec.structs.replace(self._tokens[sidecar_id], **fields)
        if token != self._tokens[sidecar_id]:
            self._tokens[sidecar_id] = token
            self._write(sidecar_id)

    def _write(self, sidecar_id: str) -> None:
        token = self._tokens[sidecar_id]
        self._files.put(FOLDER, sidecar_id, lambda: token)

    def _follow_default(self, access: AccessControl, sidecar_id: str) -> bool:
        """Switch a sidecar that has no token to the agent's current default token; return whether that is new."""
        token = self._tokens[sidecar_id]
        hashed = access.hash_for("")
        if not token.is_default or token.secret_hash == hashed:
            return False
        self._update(sidecar_id, secret_hash=hashed, accessor_id="", grants=self.saved_grants(hashed))
        return True

    async def _watch(self, access: AccessControl, sidecar_id: str) -> None:
        permissions = self._tokens[sidecar_id].needs

        def save(grants: Grants) -> None:
            self._update(sidecar_id, grants=grants, accessor_id=grants.accessor_id)
            record_success()

        while True:
            reason = await access.tokens.until_revoked(
                self._tokens[sidecar_id].secret_hash,
                lambda principal: first_missing(principal, permissions) is None,
                save,
            )
            self._update(sidecar_id, grants=None)
            if not self._follow_default(access, sidecar_id):
                break
        token = self._tokens[sidecar_id]
        if (principal := access.tokens.last_known(token.secret_hash)) is not None:
            token = msgspec.structs.replace(token, accessor_id=principal.accessor_id)
        self._errors[sidecar_id] = f"{_describe(token)} {reason}"
        self._on_rejected(sidecar_id, self._errors[sidecar_id])


def _describe(token: TokenFile) -> str:
    if token.accessor_id == ANONYMOUS_ID:
        return "it has no ACL token, and the anonymous token"
    label = "the agent's default ACL token" if token.is_default else "its ACL token"
    return f"{label} (accessor ID {token.accessor_id})" if token.accessor_id else label
