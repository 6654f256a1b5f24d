"""The mesh CA on the leader: creates the first root, signs leaves, and rotates and retires roots.

Its state is replicated, except for the decrypted key of the active root. A deposed leader cannot race its successor,
because root changes use compare-and-set on the active root.
"""

import asyncio
import logging
import uuid
from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Protocol

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec.structs import replace

from node.backend.interface import Applied
from node.errors import NoLeader, Refused
from node.host.x509 import LONG_SKEW, SKEW, are_confusable, key_pem, new_serial
from node.security.ca.key_ring import KeyRing
from node.security.ca.name_constraints import fit_leaf
from node.security.ca.policy import GatewayHosts, LeafRequest, authorize, authorize_api, clamp_ttl_s, parse_csr
from node.security.ca.sealing import seal, unseal
from node.security.ca.signing import Signed, Signer, create_root, cross_sign, new_key, sign_leaf
from node.security.ca.trials import Trials
from raftstate.clock import utc_now
from raftstate.entries.gateway_hosts import api_gateway_names, hosts_of_entry
from raftstate.entries.ingress import CONSUL_DOMAIN, INGRESS, certificate_hosts, ingress_names, uses_default_hosts
from raftstate.entries.kinds.api_gateway import API_GATEWAY
from raftstate.metrics import counter
from raftstate.model.rows.catalog import GATEWAYS, CatalogNode, ServiceInstance
from raftstate.model.rows.certificates import CAConfig, CARoot, CARoots, Revocation, SigningMaterial
from raftstate.model.values.clusters import describe_cluster
from raftstate.model.values.durations import format_duration, parse_duration_s
from raftstate.model.values.times import format_time
from raftstate.state.certificate_authority import active_root
from raftstate.state.commands import AddCARoot, Command, ReplaceLeakedRoots, RetireCARoot, SetCAConfig
from raftstate.state.linked_trust import fingerprint
from raftstate.state.request_ids import digest_of_request, with_digest
from raftstate.state.store import Store

log = logging.getLogger("lictor.ca")

_SIGNED = counter("lictor_leaf_certificates_total", "Service certificates that this server signed as leader.")

RETIRE_MARGIN_S = 3600.0
"""An old root stays trusted this much longer than the longest leaf that it may have signed."""
ACKNOWLEDGEMENT_WAIT_S = 7 * 24 * 3600.0
"""How long after a rotation the old roots are kept for a linked cluster that has not stored the new one."""


def previous_root(roots: tuple[CARoot, ...], now: datetime) -> CARoot | None:
    """Return the root that an automatic rotation has replaced, until it expires. ``roots`` has the newest first."""
    if len(roots) > 1 and roots[0].renewed_at and now < datetime.fromisoformat(roots[1].not_after):
        return roots[1]
    return None


def _unexpired(pems: Iterable[str]) -> str:
    """Join certificates. Some clients reject a chain with an expired one, even if they do not need it."""
    now = utc_now()
    return "".join(pem for pem in pems if now < x509.load_pem_x509_certificate(pem.encode()).not_valid_after_utc)


def _active_since(root: CARoot) -> datetime:
    if root.renewed_at:
        return datetime.fromisoformat(root.renewed_at)
    return x509.load_pem_x509_certificate(root.root_cert.encode()).not_valid_before_utc


type Wrap = Callable[[AddCARoot], Command]
"""Returns the command that adds a root."""


def _unchanged(command: AddCARoot) -> Command:
    return command


class Apply(Protocol):
    """The part of `Backend.apply` that is used here."""

    async def __call__(self, command: Command, *, request_id: str | None = None) -> Applied:
        """Write through the leader."""


class MeshCa:
    """The mesh CA. `run_query(name, params)` reads this server's state, `apply` writes through the leader."""

    def __init__(
        self,
        *,
        datacenter: str,
        trust_domain: str,
        ring: KeyRing,
        leaf_ttl_s: float,
        run_query: Callable[[str, Mapping[str, Any]], Any],
        instance_of: Callable[[str, str], ServiceInstance | None],
        apply: Apply,
        require_agreed_clock: Callable[[], Awaitable[None]],
        domains: Iterable[str] = (),
    ) -> None:
        """``domains``: the mesh's DNS domains in addition to ``consul``."""
        self._domains = tuple(dict.fromkeys(filter(None, (CONSUL_DOMAIN, *domains))))
        self._datacenter = datacenter
        self._trust_domain = trust_domain
        self._leaf_ttl_s = leaf_ttl_s
        self._ring = ring
        self._require_agreed_clock = require_agreed_clock
        self._run_query = run_query
        self._instance_of = instance_of
        self._apply = apply
        self._signer: Signer | None = None
        self._roots_lock = asyncio.Lock()

    # -- replicated state --------------------------------------------------------------------------------------------

    def _config(self) -> CAConfig | None:
        config: CAConfig | None = self._run_query("connect.ca_config", {}).value
        return config if config is not None and config.trust_domain else None

    def _roots(self) -> CARoots:
        roots: CARoots = self._run_query("connect.roots", {}).value
        return roots

    def leaf_ttl_s(self) -> float:
        """Return the lifetime of a leaf: from the stored CA configuration, or else from this node's settings."""
        config = self._config()
        text = config.config.get("LeafCertTTL") if config is not None else None
        try:
            return clamp_ttl_s(parse_duration_s(text)) if text else self._leaf_ttl_s
        except ValueError:
            return self._leaf_ttl_s

    async def set_leaf_ttl(self, ttl_s: float) -> None:
        """Change the lifetime of new leaves. Raises Refused, NoLeader."""
        stored = self._config()
        if stored is None:
            raise NoLeader("the certificate authority has not been set up yet: try again in a moment")
        if self.leaf_ttl_s() != ttl_s:
            config = {**stored.config, "LeafCertTTL": format_duration(ttl_s)}
            command = SetCAConfig(config=config, state=stored.state, cas_index=stored.modify_index)
            if not (await self._apply(command)).unwrap():
                raise Refused("the CA configuration was changed concurrently: try again")
            log.info("ca: new service certificates are valid for %s", format_duration(ttl_s))

    def active_signer(self) -> Signer:
        """Return the active root with its key. Raises NoLeader, SealError."""
        active = next((root for root in self._roots().roots if root.active), None)
        if active is None:
            raise NoLeader("the certificate authority has no root yet: try again in a moment")
        if self._signer is None or self._signer.root != active:
            material: SigningMaterial = self._run_query("internal.ca_signing_material", {}).value
            self._signer = Signer.load(active, unseal(material.sealed_key, self._ring, active.id))
        return self._signer

    def check_usable(self, store: Store) -> None:
        """Raise SealError if this server's cluster key cannot decrypt the active root's key in ``store``.

        Such a CA could neither sign nor rotate, because a new root is cross-signed with the old key.
        """
        root = active_root(store)
        if root is not None and (sealed := store.sealed_keys.rows.get(root.id)) is not None:
            unseal(sealed, self._ring, root.id)

    # -- roots -----------------------------------------------------------------------------------------------------

    async def ensure_root(self) -> None:
        """Create the trust domain and the first root if they do not exist. Each new leader calls it."""
        async with self._roots_lock:
            if self._config() is None:
                domain = self._trust_domain or f"{uuid.uuid4()}.consul"
                config = {
                    "LeafCertTTL": format_duration(self._leaf_ttl_s),
                    "RootCertTTL": "87600h0m0s",
                    "IntermediateCertTTL": "8760h0m0s",
                    "PrivateKeyType": "ec",
                    "PrivateKeyBits": 256,
                }
                stored = self._run_query("connect.ca_config", {}).value
                index = stored.modify_index if isinstance(stored, CAConfig) else 0
                (await self._apply(SetCAConfig(config=config, trust_domain=domain, cas_index=index))).unwrap()
            if any(root.active for root in self._roots().roots):
                return
            root = await self._add_root(None)
            log.info("ca: created root %s for trust domain %s", root.id, self._roots().trust_domain)

    def unused_root(self, key: ec.EllipticCurvePrivateKey) -> Signer:
        """Return a root for a key, without storing it."""
        return Signer.load(create_root(self._roots().trust_domain, key, utc_now()), key_pem(key))

    def trials(self) -> Trials:
        """Return an issuer of leaves like this CA's, for testing a chain."""
        return Trials(self._roots().trust_domain, self._datacenter)

    def require_distinct(self, new: x509.Certificate) -> None:
        """Raise Refused if proxies could not tell a new root from one that they already trust."""
        trusted = [root.root_cert for root in self._roots().roots]
        trusted += (pem for row in self._run_query("connect.linked_trust", {}).value for pem in row.roots)
        for root in x509.load_pem_x509_certificates("".join(trusted).encode()):
            if root.public_key() != new.public_key() and are_confusable(root, new):
                raise Refused(
                    "the certificate has the subject and key identifier of a trusted root with another key: have "
                    "it signed with a key identifier of its own"
                )

    async def rotate(self, *, request_id: str | None = None, signed: Signed | None = None) -> CARoot:
        """Create, activate and return a new root, cross-signed by the old one.

        The old root stays trusted until the last leaf that it signed has expired. The call is idempotent for the same
        `request_id`. Raises Refused if another rotation came first, or if this server's clock is wrong.
        ``signed``: the `unused_root` to activate instead.
        """
        root = await self._rotate(request_id, signed, b"rotate", _unchanged)
        log.warning(
            "ca: rotated to root %s; the old root stays trusted until its leaf certificates have expired", root.id
        )
        return root

    async def replace_leaked(self, request_id: str, signed: Signed | None, *, is_forced: bool) -> CARoot:
        """Like `rotate`, but mark all older roots as leaked.

        The cross-signature gives a thief nothing, and lets new leaves work where the new root has not arrived.
        """
        root = await self._rotate(request_id, signed, b"leaked", partial(ReplaceLeakedRoots, is_forced=is_forced))
        log.warning("ca: rotated to root %s; all older roots have leaked, and will be retired", root.id)
        return root

    async def _rotate(self, request_id: str | None, signed: Signed | None, kind: bytes, wrap: Wrap) -> CARoot:
        await self._require_agreed_clock()
        if request_id:  # each attempt generates another key
            request_id = with_digest(request_id, digest_of_request(kind))
        async with self._roots_lock:
            return await self._add_root(self.active_signer(), request_id, signed, wrap)

    async def rotate_automatically(self) -> None:
        """Activate a new root, and keep trusting the old one until it expires. Raises NodeError.

        The new root starts when the old one did, so it stays valid if the servers' clocks turn out to be ahead.
        """
        async with self._roots_lock:
            old = self.active_signer()
            now = utc_now()
            key = new_key()
            root = create_root(self._roots().trust_domain, key, now, now - old.certificate.not_valid_before_utc)
            signer = Signer.load(replace(root, renewed_at=format_time(now)), key_pem(key))
            await self._add_root(old, signed=Signed(signer, ""))
            log.warning("ca: rotated automatically to root %s; the old one ends at %s", root.id, old.root.not_after)

    async def _add_root(
        self, old: Signer | None, request_id: str | None = None, signed: Signed | None = None, wrap: Wrap = _unchanged
    ) -> CARoot:
        trust_domain = self._roots().trust_domain
        now = utc_now()
        key = signed.signer.key if signed else new_key()
        # The start of a later root is also the time of the rotation, from which the old roots are retired.
        if signed is not None:
            root = msgspec.structs.replace(signed.signer.root, external_chain=signed.chain)
        else:
            root = create_root(trust_domain, key, now, LONG_SKEW if old is None else SKEW)
        if old is not None:
            cross_signed = cross_sign(root, old, trust_domain, now)
            root = msgspec.structs.replace(root, intermediate_certs=(cross_signed,))
            if to_consul := self._roots().roots[0].consul_chain:
                root = msgspec.structs.replace(root, consul_chain=(cross_signed, *to_consul))
        command = AddCARoot(
            root=root,
            sealed_key=seal(key_pem(key), self._ring, root.id),
            make_active=True,
            expected_active_root_id=old.root.id if old is not None else "",
        )
        (await self._apply(wrap(command), request_id=request_id)).unwrap()
        roots = self._roots().roots
        added = next((stored for stored in roots if stored.id == root.id), None)
        return added or next((stored for stored in roots if stored.active), root)

    def trust_ends(self) -> dict[str, datetime]:
        """Return, by ID, when each old root is due to be retired: after its leaves, or as the `previous_root`."""
        roots = self._roots().roots
        if len(roots) < 2 or not roots[0].active:
            return {}
        leaves_end = _active_since(roots[0]) + timedelta(seconds=self.leaf_ttl_s() + RETIRE_MARGIN_S)
        ends = dict.fromkeys((root.id for root in roots[1:]), leaves_end)
        if (previous := previous_root(roots, leaves_end)) is not None:
            ends[previous.id] = datetime.fromisoformat(previous.not_after)
        return ends

    async def retire_old_roots(self, trusted: datetime) -> list[str]:
        """Remove the roots whose `trust_ends` by a time; return their IDs."""
        active = next((root for root in self._roots().roots if root.active), None)
        if active is None or self._roots().is_migrating:
            return []
        valid_from = x509.load_pem_x509_certificate(active.root_cert.encode()).not_valid_before_utc
        if utc_now() < valid_from:
            log.warning(
                "ca: the active root is not valid until %s. If this server's clock is right, sidecars reject each "
                "other until then: run `lictor ca rotate`",
                format_time(valid_from),
            )
        ended = [root_id for root_id, end in self.trust_ends().items() if end <= trusted]
        if not ended:
            return []
        if behind := self.clusters_without(active):
            if (trusted - _active_since(active)).total_seconds() < ACKNOWLEDGEMENT_WAIT_S:
                return []
            names = ", ".join(map(describe_cluster, behind))
            log.warning("ca: calls to and from %s will fail until the new root can be sent there", names)
        for root_id in ended:
            (await self._apply(RetireCARoot(root_id=root_id))).unwrap()
            log.warning("ca: retired root %s", root_id)
        return ended

    def clusters_without(self, root: CARoot) -> list[str]:
        """Return the linked clusters that have not acknowledged a root."""
        linked = self._run_query("connect.linked_trust", {}).value
        return [row.cluster for row in linked if row.acknowledged_root != fingerprint(root.root_cert)]

    def _intermediates(self, roots: tuple[CARoot, ...]) -> str:
        """Return the cross-signed certificates that a new leaf needs. ``roots`` has the newest first.

        A linked cluster may have missed several rotations, and a client an automatic one. The chain then reaches back
        to the oldest root.
        """
        reaches_back = len(roots) > 2 and (roots[1].renewed_at or self.clusters_without(roots[0]))
        needed = roots[:-1] if reaches_back else roots[:-1][:1]
        return _unexpired(pem for root in needed for pem in root.intermediate_certs)

    def _intermediates_for_clients(self, roots: tuple[CARoot, ...]) -> str:
        """Like `_intermediates`, for ingress and API clients, which may trust only Consul's root."""
        chain = self._intermediates(roots)
        return chain + _unexpired(pem for pem in roots[0].consul_chain if pem not in chain)

    # -- leaves ----------------------------------------------------------------------------------------------------

    def sign(self, csr_pem: str, *, service: str, instance: str, node: str, host_id: str = "") -> str:
        """Sign a leaf and return its PEM chain. While an older root is trusted, this includes the cross-signed root.

        Raises LeafRejected, NoLeader (no root yet).
        """
        signer = self.active_signer()
        roots = self._roots()
        revocations: tuple[Revocation, ...] = tuple(self._run_query("connect.revocations", {}).value)
        instance_row = self._instance_of(node, instance) if instance else None
        plan = authorize(
            parse_csr(csr_pem),
            LeafRequest(service, instance, node),
            trust_domain=roots.trust_domain,
            datacenter=self._datacenter,
            registered_service=instance_row.service if instance_row is not None else None,
            revocations=revocations,
            local_instances=() if instance else self._instances(node, service),
        )
        if instance_row is not None and instance_row.kind in GATEWAYS:
            hosts = self._hosts_of(service)
            plan = replace(plan, hosts=hosts.required, optional_hosts=hosts.optional)
        if chain := signer.root.external_chain:
            plan = fit_leaf(plan, chain)
        now = utc_now()
        leaf = sign_leaf(plan, signer, now=now, ttl_s=self.leaf_ttl_s(), serial=new_serial(host_id))
        log.info("ca: signed a leaf for %s/%s on %s at %s", service, instance or "-", node, format_time(now))
        _SIGNED.labels().add()
        if plan.hosts:
            return leaf + self._intermediates_for_clients(roots.roots)
        return leaf + self._intermediates(roots.roots)

    def sign_api(self, csr_pem: str, names: tuple[str, ...], node: str, host_id: str) -> str:
        """Like `sign`, for the HTTPS and xDS listeners of an agent with ``auto_encrypt``."""
        signer = self.active_signer()
        plan = authorize_api(parse_csr(csr_pem), names, self._datacenter)
        leaf = sign_leaf(plan, signer, now=utc_now(), ttl_s=self.leaf_ttl_s(), serial=new_serial(host_id))
        log.info("ca: signed a certificate for the API of %s, as %s", node, ", ".join(plan.hosts))
        return leaf + self._intermediates_for_clients(self._roots().roots)

    def gateway_hosts(self) -> dict[str, GatewayHosts]:
        """Return the hostnames of each gateway that presents a leaf of this CA to its clients."""
        names = [name for kind in (INGRESS, API_GATEWAY.name) for name, _ in self._listing(kind)]
        return {name: hosts for name in names if (hosts := self._hosts_of(name)).required}

    def _hosts_of(self, gateway: str) -> GatewayHosts:
        """Return the hostnames of a gateway whose entry enables TLS.

        They come only from the entries, so an agent cannot request other names.
        """
        api_gateway, ingress_gateway = (
            self._run_query("config.get", {"kind": kind, "name": gateway}).value
            for kind in (API_GATEWAY.name, INGRESS)
        )
        if api_gateway is not None:
            return self._hosts_of_api_gateway(gateway, api_gateway)
        hosts = certificate_hosts(ingress_gateway) if ingress_gateway is not None else None
        if hosts is None:
            return GatewayHosts()
        wildcards = tuple(name for domain in self._domains for name in ingress_names(domain, self._datacenter))
        if uses_default_hosts(ingress_gateway):
            return GatewayHosts((*hosts, *wildcards))
        return GatewayHosts(hosts, wildcards)

    def _hosts_of_api_gateway(self, gateway: str, entry: Mapping[str, Any]) -> GatewayHosts:
        hosts = hosts_of_entry(gateway, entry, self._listing)
        if not hosts:
            return GatewayHosts()
        wildcards = (name for domain in self._domains for name in api_gateway_names(domain, self._datacenter))
        return GatewayHosts(hosts, tuple(name for name in wildcards if name not in hosts))

    def _listing(self, kind: str) -> list[tuple[str, Any]]:
        return [(entry["Name"], entry) for entry in self._run_query("config.list", {"kind": kind}).value]

    def _instances(self, node: str, service: str) -> list[str]:
        """Return the ids of a service's instances on a node."""
        catalog_node: CatalogNode | None = self._run_query("catalog.node", {"node": node}).value
        return (
            [row.id for row in catalog_node.services.values() if row.service == service]
            if catalog_node is not None
            else []
        )
