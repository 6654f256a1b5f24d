"""Installs the cluster key, backups, the rotation of both CAs, and the keys of gateways."""

from contextlib import suppress
from functools import partial

from node.backend.protocol import key_rpcs
from node.backend.protocol.ca_rpcs import GetCaSchedules
from node.backend.protocol.operator_rpcs import OpenKeys, RenewAcmeCertificate, SealKey
from node.errors import PkiError
from node.jobs import ServerJob
from node.security.ca.key_ring import key_id
from node.security.join_port.secret import PUBLIC_JOIN_KEY
from node.server.core import ServerCore
from node.server.hosts.install import Hosts
from node.server.keys.acme.orders import CertificateOrders
from node.server.keys.automatic_rotation import AutomaticRotation
from node.server.keys.backups import Backups
from node.server.keys.cluster_keys import ClusterKeys
from node.server.keys.key_repair import KeyRepair
from node.server.keys.securing import Securing


def install(core: ServerCore, hosts: Hosts) -> ClusterKeys:
    """Add the RPCs and the jobs. Return the cluster's keys."""
    keys = ClusterKeys(core.ring, core.storage.files, core.replica, core.peers, core.backend.apply)
    _add_cluster_keys(core, keys, hosts)
    _add_ca_rotation(core, hosts)
    _add_gateway_keys(core)
    return keys


def is_encrypt(shared_key: bytes) -> bool:
    """Whether hosts join with a secret from Consul's ``encrypt``."""
    return shared_key not in (b"", PUBLIC_JOIN_KEY)


def _add_cluster_keys(core: ServerCore, keys: ClusterKeys, hosts: Hosts) -> None:
    policy = core.options.admission.policy
    securing = Securing(keys, core.replica, hosts.certificates, core.backend.authority, hosts.reports)
    backups = Backups(
        core.store,
        core.backend.apply,
        core.actions,
        uses_encrypt=is_encrypt(policy.key),
        is_key_derived=lambda: keys.ring.active_id == key_id(policy.cluster_key),
    )
    core.handlers.around_restore = backups.preserved
    core.handlers.add(key_rpcs.ChangeServerKeys, keys.change_own)
    core.handlers.add(key_rpcs.RotateKey, keys.rotate)
    core.handlers.add(key_rpcs.RetireKeys, keys.retire)
    core.handlers.add(key_rpcs.ImportKeys, keys.import_keys)
    core.handlers.add(key_rpcs.SetRecoveryKey, partial(_set_recovery_key, keys, hosts))
    core.handlers.add(key_rpcs.GetKeyRing, securing.status)
    core.handlers.add(key_rpcs.Secure, securing.start)
    core.handlers.add(key_rpcs.ListExposedSecrets, securing.exposed)
    core.handlers.add(key_rpcs.RecordBackup, backups.record)
    core.handlers.add(key_rpcs.RecordFailedUpload, backups.record_failure)
    core.handlers.add(key_rpcs.GetProtection, backups.status)
    core.lifecycle.add_job(ServerJob.CLUSTER_KEYS, partial(keys.run, core.consensus.has_caught_up))
    core.lifecycle.add_job(ServerJob.SECURING, partial(securing.run, core.is_leading))


async def _set_recovery_key(keys: ClusterKeys, hosts: Hosts, request: key_rpcs.SetRecoveryKey) -> None:
    """The next backup must contain the node CA, which a server that has just started may not have stored yet."""
    with suppress(PkiError):  # the servers log an unusable CA key, and the other keys still need a backup
        await hosts.certificates.stored_ca()
    await keys.set_recovery_key(request)


def _add_ca_rotation(core: ServerCore, hosts: Hosts) -> None:
    rotation = AutomaticRotation(
        core.store, core.backend.authority, hosts.certificates, core.consensus.clocks, core.trusted_time, core.actions
    )
    core.handlers.add(GetCaSchedules, rotation.schedules)
    core.lifecycle.add_job(ServerJob.CA_ROTATION, partial(rotation.run, core.is_leading))


def _add_gateway_keys(core: ServerCore) -> None:
    keys = core.gateway_keys
    watches = core.replica.watches
    orders = CertificateOrders(
        core.store,
        core.is_leading,
        core.duties.write,
        core.secrets,
        keys.account_key,
        core.config.acme_proxy,
        core.node.acme_dns_hook,
        core.proxy_environment,
    )
    repair = KeyRepair(core.store, core.backend.apply, keys)
    core.handlers.add(SealKey, keys.seal)
    core.handlers.add(OpenKeys, keys.open)
    core.handlers.add(RenewAcmeCertificate, orders.renew)
    core.lifecycle.add_job(ServerJob.ACME_ORDERS, partial(orders.run, watches))
    core.lifecycle.add_job(ServerJob.KEY_REPAIR, partial(repair.run, watches, core.consensus.has_caught_up))
