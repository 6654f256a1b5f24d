"""Installs the rotation of the mesh's root, its external CA, and the trust in linked clusters."""

from functools import partial

from node.backend.protocol import ca_rpcs
from node.backend.protocol.action_rpcs import ActionKind
from node.backend.protocol.operator_rpcs import RotateRoot
from node.jobs import ServerJob
from node.server.core import ServerCore
from node.server.keys.cluster_keys import ClusterKeys
from node.server.keys.install import is_encrypt
from node.server.mesh_ca.external_ca import ExternalCa
from node.server.mesh_ca.leaf_ttl import apply_leaf_ttl
from node.server.mesh_ca.linked_trust import TrustFollower
from node.server.mesh_ca.root_rotation import RootRotations


def install(core: ServerCore, keys: ClusterKeys) -> None:
    """Add the RPCs and the jobs."""
    backend = core.backend
    ca = ExternalCa(
        core.store,
        core.replica.watches,
        backend.apply,
        backend.authority,
        keys,
        core.secrets,
        uses_encrypt=is_encrypt(core.options.admission.policy.key),
        proxy_environment=core.proxy_environment,
    )
    core.handlers.add(RotateRoot, ca.rotate)
    core.handlers.add(ca_rpcs.GetExternalCa, ca.status)
    core.handlers.add(ca_rpcs.CreateCaCsr, ca.csr)
    core.handlers.add(ca_rpcs.InstallCaChain, ca.install)
    core.handlers.add(ca_rpcs.SetVault, ca.set_vault)
    core.handlers.add(ca_rpcs.RemoveExternalCa, ca.remove)
    core.handlers.add(ca_rpcs.OfferVault, ca.offer_vault)
    rotation = RootRotations(
        core.store,
        core.replica,
        backend,
        backend.authority,
        partial(core.actions.record, ActionKind.RETIRE_CA),
        is_leading=core.is_leading,
        has_auto_encrypt=core.options.admission.policy.auto_encrypt,
    )
    core.handlers.add(ca_rpcs.ReplaceLeakedRoot, ca.rotate)
    core.handlers.add(ca_rpcs.GetRootRotation, rotation.status)
    core.handlers.add(ca_rpcs.ListRootClients, rotation.clients)
    core.lifecycle.add_job(ServerJob.LEAKED_ROOTS, rotation.run)
    leaf_ttl = partial(apply_leaf_ttl, backend.authority, core.config.leaf_ttl_s, core.node.data_dir)
    core.lifecycle.add_job(ServerJob.EXTERNAL_CA, partial(ca.run, core.is_leading))
    core.lifecycle.add_job(ServerJob.LEAF_TTL, leaf_ttl)
    trust = TrustFollower(core.replica, backend, core.config.datacenter)
    core.lifecycle.add_part(start=trust.start, stop=trust.stop)
