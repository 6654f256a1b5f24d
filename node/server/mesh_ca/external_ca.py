"""The leader has the mesh's root signed by an external CA: by hand, or by Vault.

Nothing in the mesh waits for this. If Vault fails, only the chain for verifiers outside the mesh ages.

``ca_provider`` applies again after the restore of a snapshot from before any external CA. A renewal rotates the root,
unless the previous rotation is still in progress.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from node.backend.protocol import ca_rpcs
from node.backend.protocol.operator_rpcs import RotateRoot
from node.config.vault_settings import VAULT, VaultSettings, from_api, parse_vault
from node.errors import NodeError, Refused
from node.host.x509 import key_pem
from node.security.ca import issuers
from node.security.ca.bundles import Chain, parse_bundle
from node.security.ca.key_ring import SealError
from node.security.ca.name_constraints import forbidden_hosts
from node.security.ca.signing import Signed, Signer, load_key, new_key
from node.server.mesh_ca.authority import Apply, MeshCa
from node.server.mesh_ca.vault_client import Lease, VaultSession, credentials_digest, vault_session
from proxy.http_client.environment import ProxyEnvironment
from proxy.net.jobs import rounds
from raftstate.clock import utc_now
from raftstate.errors import RaftError
from raftstate.metrics import counter
from raftstate.model.rows.certificates import CARoot, ExternalCaState
from raftstate.model.rows.cluster_keys import DONE, NEXT_ROOT_NAME, VAULT_NAME, KeyState
from raftstate.replica.watch import Watches
from raftstate.state.certificate_authority import NO_EXTERNAL_CA, active_root, external_ca
from raftstate.state.commands import SetExternalCa
from raftstate.state.store import Store

log = logging.getLogger("lictor.ca")

_FAILURES = counter("lictor_ca_vault_failures_total", "Failed renewals and access checks at Vault, as leader.")

TICK_S = 1.0
RETRY_S = 60.0
"""The pause after a failure, and between renewals, which Vault may cut short."""
CHECK_INTERVAL_S = 86400.0
NOT_SECURED = (
    "the cluster's keys derive from `encrypt`, so every host could sign with an externally trusted key: "
    "first run `lictor secure`"
)


def status_of(state: ExternalCaState, chain: Chain) -> ca_rpcs.ExternalCaStatus:
    """Describe the stored state and the active root's chain."""
    first = min(chain, key=issuers.warning_time, default=None)
    return {
        "Provider": state.provider,
        "Issuer": chain[0].issuer.rfc4514_string() if chain else "",
        "Expires": min((item.not_valid_after_utc.timestamp() for item in chain), default=0.0),
        "WarnAt": issuers.warning_time(first).timestamp() if first else 0.0,
        "WarnSubject": first.subject.rfc4514_string() if first else "",
        "WarnExpires": first.not_valid_after_utc.timestamp() if first else 0.0,
        "TokenIssued": state.token_issued,
        "TokenExpires": state.token_expires,
        "NextPending": bool(state.sealed_next_key),
        "Error": state.error,
    }


def _interval_s(lease: Lease, longest_s: float) -> float:
    """Return a pause that the token survives."""
    return min(longest_s, lease.left_s / 2) if lease.left_s else longest_s


def _token_fields(lease: Lease) -> dict[str, Any]:
    return {"token_issued": lease.issued, "token_expires": lease.final_expiry}


class KeyStateSource(Protocol):
    """Reads the state of the cluster's keys. `node.server.keys.cluster_keys` implements it."""

    @property
    def state(self) -> KeyState:
        """The state on this server."""

    async def current_state(self) -> KeyState:
        """Return the state to base a change on."""


class Sealer(Protocol):
    """Encrypts secrets with the cluster key. `node.server.backend.token_secrets` implements it."""

    def seal(self, name: str, secret: str) -> bytes:
        """Encrypt a secret under a name."""

    def decrypt(self, name: str, data: bytes) -> str:
        """Decrypt a secret. Raises ValueError if it was not encrypted with this cluster key under this name."""


class ExternalCa:
    """Handles the RPCs of `node.backend.protocol.ca_rpcs` and root rotations, and renews Vault's certificate."""

    def __init__(
        self,
        store: Callable[[], Store],
        watches: Watches,
        apply: Apply,
        authority: MeshCa,
        keys: KeyStateSource,
        secrets: Sealer,
        *,
        uses_encrypt: bool,
        proxy_environment: ProxyEnvironment,
    ) -> None:
        self._store = store
        self._apply = apply
        self._authority = authority
        self._keys = keys
        self._secrets = secrets
        self._uses_encrypt = uses_encrypt
        self._watches = watches
        self._proxy_environment = proxy_environment
        self._configured: VaultSettings | None = None
        """From this server's configuration file."""
        self._lock = asyncio.Lock()
        self._check_at = 0.0
        self._paused_until = 0.0
        """When to test the access to Vault, and until when to leave it alone, on the monotonic clock."""
        self._waiting_check_at = 0.0
        self._waiting_reason = ""
        """When to renew the configured token while the cluster is not secured, and the last outcome."""
        self._credentials_digest = b""

    # -- state -----------------------------------------------------------------------------------------------------

    @property
    def _state(self) -> ExternalCaState:
        return external_ca(self._store())

    @property
    def _chain(self) -> Chain:
        root = active_root(self._store())
        return parse_bundle(root.external_chain.encode()) if root is not None and root.external_chain else []

    @property
    def _is_secured(self) -> bool:
        step = self._keys.state.secure_step
        return step == DONE or not (step or self._uses_encrypt)

    @property
    def _offered(self) -> VaultSettings | None:
        return self._configured if self._state is NO_EXTERNAL_CA else None

    def _open(self, name: str, sealed: bytes) -> str:
        try:
            return self._secrets.decrypt(name, sealed)
        except ValueError as error:
            raise SealError(f"the stored {name} cannot be decrypted: {error}") from None

    def _settings(self) -> VaultSettings | None:
        sealed = self._state.sealed_vault
        return msgspec.json.decode(self._open(VAULT_NAME, sealed), type=VaultSettings) if sealed else None

    def _next_root(self) -> Signer | None:
        if not (sealed := self._state.sealed_next_key):
            return None
        key = load_key(self._open(NEXT_ROOT_NAME, sealed).encode())
        # A leader may have failed between the activation and the removal of the key.
        is_active = key.public_key() == self._authority.active_signer().key.public_key()
        return None if is_active else self._authority.unused_root(key)

    async def _write(self, signed: Signed | None = None, **changes: Any) -> None:
        """Change the row. With ``signed``, also store a root's chain, and activate that root if it is new."""
        if signed is not None and not signed.signer.root.active:
            await self._authority.rotate(signed=signed)
        root_id, chain = (signed.signer.root.id, signed.chain) if signed else ("", "")
        for _ in range(2):  # a key rotation seals the row again, once
            state = self._state
            command = SetExternalCa(replace(state, **changes), state.modify_index, root_id, chain)
            if (await self._apply(command)).unwrap():
                return
        raise Refused("the external CA was changed concurrently: try again", http_status=409)

    async def _write_vault(self, settings: VaultSettings, lease: Lease, signed: Signed | None = None) -> None:
        sealed = self._secrets.seal(VAULT_NAME, msgspec.json.encode(settings).decode())
        changes = {"vault": settings.public(), "sealed_vault": sealed, "sealed_next_key": b"", "error": ""}
        await self._write(signed, provider=VAULT, **changes, **_token_fields(lease))
        self._check_at = 0.0
        self._paused_until = 0.0
        log.warning("ca: Vault at %s signs the root from now on", settings.address)

    async def _require_ready(self, *, by_hand: bool = False) -> None:
        await self._keys.current_state()
        if not self._is_secured:
            raise Refused(NOT_SECURED, http_status=409)
        if by_hand and self._state.provider == VAULT:
            raise Refused("Vault signs the root: first run `lictor ca uninstall`", http_status=409)

    # -- signing ---------------------------------------------------------------------------------------------------

    async def _verified(self, signer: Signer, bundle: Chain) -> Signed:
        """Return a root and its verified chain. The root is a new one if the issuer has renamed the active one."""
        signed = await asyncio.to_thread(issuers.signed_root, signer, bundle, self._authority.trials())
        self._authority.require_distinct(signed.signer.certificate)
        return signed

    async def _try_leaves(self, signed: Signed) -> list[str]:
        """Return the warnings about a CA that an operator is activating. Raises Refused."""
        authority = self._authority
        current_chain = authority.active_signer().root.external_chain
        return await asyncio.to_thread(authority.trials().check, signed, authority.gateway_hosts(), current_chain)

    def _status_with(self, warnings: list[str]) -> ca_rpcs.ExternalCaStatus:
        return status_of(self._state, self._chain) | {"Warnings": warnings}

    async def _signed(self, vault: VaultSession, *, rekey: bool = False) -> Signed:
        """Have Vault sign a new root, or the active one again while the last rotation is in progress.

        Old roots are retired only once the active one is old enough, so frequent rotations would pile them up.
        """
        if not rekey and self._chain and len(self._store().ca_roots.rows) > 1:
            signer = self._authority.active_signer()
        else:
            signer = self._authority.unused_root(new_key())
        bundle = await vault.sign(issuers.create_csr(signer))
        return await self._verified(signer, parse_bundle(bundle.encode()))

    async def _renewed(self, vault: VaultSession, *, rekey: bool = False) -> Signed:
        """Like `_signed`, but only log the leaves that fail: without a renewal, all of them would."""
        signed = await self._signed(vault, rekey=rekey)
        try:
            warnings = await self._try_leaves(signed)
        except Refused as error:
            warnings = [str(error)]
        for warning in warnings:
            log.warning("ca: %s", warning)
        return signed

    # -- RPCs ------------------------------------------------------------------------------------------------------

    async def status(self, request: ca_rpcs.GetExternalCa) -> ca_rpcs.ExternalCaStatus:
        """Read this server's state."""
        status = status_of(self._state, self._chain)
        if self._offered is not None and not self._is_secured:
            status["Error"] = self._waiting_reason or NOT_SECURED
        if forbidden := await self._forbidden_hosts():
            status["ForbiddenHosts"] = forbidden
        return status

    async def _forbidden_hosts(self) -> dict[str, list[str]]:
        root = active_root(self._store())
        if root is None or not root.external_chain:
            return {}
        by_gateway = {}
        for name, hosts in self._authority.gateway_hosts().items():
            if forbidden := await asyncio.to_thread(forbidden_hosts, root.external_chain, hosts.required):
                by_gateway[name] = forbidden
        return by_gateway

    async def csr(self, request: ca_rpcs.CreateCaCsr) -> str:
        """The next root is only a stored key until it is installed, so no proxy trusts it, and nothing retires it."""
        async with self._lock:
            await self._require_ready(by_hand=True)
            signer = self._next_root() if request.next else self._authority.active_signer()
            if signer is None:
                signer = self._authority.unused_root(new_key())
                await self._write(sealed_next_key=self._secrets.seal(NEXT_ROOT_NAME, key_pem(signer.key).decode()))
            return issuers.create_csr(signer)

    async def install(self, request: ca_rpcs.InstallCaChain) -> ca_rpcs.ExternalCaStatus:
        async with self._lock:
            await self._require_ready(by_hand=True)
            bundle = parse_bundle(request.chain.encode())
            pending = self._next_root()
            signer = self._authority.active_signer()
            remaining = self._state.sealed_next_key if pending else b""
            if pending is not None and issuers.certificates_for(pending, bundle):
                signer = pending
                remaining = b""
            signed = await self._verified(signer, bundle)
            warnings = await self._try_leaves(signed)
            await self._write(signed, provider="manual", sealed_next_key=remaining)
            return self._status_with(warnings)

    async def set_vault(self, request: ca_rpcs.SetVault) -> ca_rpcs.ExternalCaStatus:
        async with self._lock:
            await self._require_ready()
            stored = None
            with suppress(SealError):  # new settings replace unreadable ones
                stored = self._settings()
            settings = from_api(parse_vault(request.config), stored, self._configured)
            if settings == stored:
                self._check_at = 0.0
                self._paused_until = 0.0
                return self._status_with([])
            async with vault_session(settings, self._proxy_environment) as vault:
                lease = await vault.renew_token()
                signed = await self._signed(vault)
            warnings = await self._try_leaves(signed)
            await self._write_vault(settings, lease, signed)
            return self._status_with(warnings)

    async def remove(self, request: ca_rpcs.RemoveExternalCa) -> None:
        async with self._lock:
            await self._keys.current_state()
            unsigned = Signed(self._authority.active_signer(), "")
            changes = {"vault": {}, "sealed_vault": b"", "sealed_next_key": b"", "error": ""}
            await self._write(unsigned, provider="", **changes, **_token_fields(Lease()))
            log.warning("ca: no external CA signs the root from now on")

    async def offer_vault(self, request: ca_rpcs.OfferVault) -> None:
        self._configured = parse_vault(request.config)
        self._watches.check_conditions()
        if self._state is not NO_EXTERNAL_CA and self._state.vault != self._configured.public():
            log.warning(
                "ca: the cluster has stored another CA configuration, so connect.ca_config has no effect. To change "
                "the stored one, run: lictor ca set-config"
            )

    async def rotate(self, request: RotateRoot | ca_rpcs.ReplaceLeakedRoot) -> CARoot:
        """Rotate the root, even while Vault is down: its key may have leaked. So may that of the next root."""
        async with self._lock:
            signed = None
            try:
                if (settings := self._settings()) is not None:
                    async with vault_session(settings, self._proxy_environment) as vault:
                        signed = await self._renewed(vault, rekey=True)
            except (Refused, SealError) as error:
                log.warning("ca: the new root is not signed by Vault yet: %s", error)
            if self._state.sealed_next_key:
                await self._write(sealed_next_key=b"")
            if isinstance(request, ca_rpcs.ReplaceLeakedRoot):
                return await self._authority.replace_leaked(request.request_id, signed, is_forced=request.is_forced)
            return await self._authority.rotate(request_id=request.request_id, signed=signed)

    # -- renewal ---------------------------------------------------------------------------------------------------

    async def run(self, is_leading: Callable[[], bool]) -> None:
        """Keep Vault's certificate and token fresh while this server leads. Runs forever."""
        for _ in rounds():
            await self._watches.until(self._is_in_use)
            await asyncio.sleep(TICK_S)
            await self._notice_new_credentials()
            if (offered := self._offered) is not None and not self._is_secured and active_root(self._store()):
                await self._wait_for_secure(offered)
            if not is_leading():
                self._check_at = 0.0
                self._paused_until = 0.0  # the previous leader's schedule is not known
            elif time.monotonic() >= self._paused_until and self._is_secured:
                try:
                    async with self._lock:
                        await self._maintain()
                except (NodeError, RaftError) as error:
                    self._paused_until = time.monotonic() + RETRY_S
                    log.warning("ca: cannot store the state of the external CA: %s", error)

    async def _notice_new_credentials(self) -> None:
        """Test and renew a replaced token at once. The schedule and the stored expiry were those of the old one."""
        settings = self._offered or msgspec.convert(self._state.vault or None, VaultSettings | None)
        digest = await credentials_digest(settings) if settings is not None else b""
        if digest != self._credentials_digest:
            self._credentials_digest = digest
            self._check_at = 0.0
            self._paused_until = 0.0
            self._waiting_check_at = 0.0

    def _is_in_use(self) -> bool:
        return self._offered is not None or self._state.provider == VAULT

    async def _wait_for_secure(self, settings: VaultSettings) -> None:
        """Keep the configured token alive. Every server does, as any may lead when the wait ends."""
        if time.monotonic() < self._waiting_check_at:
            return
        lease = Lease()
        reason = NOT_SECURED
        pause_s = CHECK_INTERVAL_S
        try:
            async with vault_session(settings, self._proxy_environment) as vault:
                lease = await vault.renew_token()
                await vault.check_access()
        except Refused as error:
            reason = f"{NOT_SECURED}. Vault could not sign either: {error}"
            pause_s = RETRY_S
        self._waiting_check_at = time.monotonic() + _interval_s(lease, pause_s)
        if reason != self._waiting_reason:
            log.warning("ca: the configured Vault is not used: %s", reason)
        self._waiting_reason = reason

    async def _maintain(self) -> None:
        if self._offered is not None:
            await self._keys.current_state()
            if (offered := self._offered) is not None:
                await self._write_vault(offered, Lease())
        if self._state.provider != VAULT:
            return
        is_due = not (chain := self._chain) or utc_now() >= issuers.half_life(chain)
        if not is_due and time.monotonic() < self._check_at:
            return
        lease = Lease()
        problem = ""
        signed = None
        try:
            settings = self._settings()
            assert settings is not None
            async with vault_session(settings, self._proxy_environment) as vault:
                lease = await vault.renew_token()
                if is_due:
                    signed = await self._renewed(vault)
                else:
                    await vault.check_access()
            if signed is not None:
                await self._write(signed)
                log.info("ca: Vault has signed root %s", signed.signer.root.id)
        except (Refused, SealError) as error:
            problem = str(error)
            _FAILURES.labels().add()
        self._check_at = 0.0 if problem else time.monotonic() + _interval_s(lease, CHECK_INTERVAL_S)
        if problem or is_due:
            self._paused_until = time.monotonic() + _interval_s(lease, RETRY_S)
        # Vault discloses nothing about an expired token, so its last known end stays.
        changes: dict[str, Any] = {"error": problem} | (_token_fields(lease) if lease.left_s or not problem else {})
        if problem != self._state.error:
            log.warning("ca: %s", f"Vault cannot sign the root: {problem}" if problem else "Vault works again")
        if replace(self._state, **changes) != self._state:
            await self._write(**changes)
