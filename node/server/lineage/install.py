"""Installs the upkeep of the lineage, and the command that takes the hosts."""

from node.backend.protocol.operator_rpcs import TakeHosts
from node.backend.protocol.rollbacks import GetRollbacks
from node.jobs import ServerJob
from node.server.core import ServerCore


def install(core: ServerCore) -> None:
    """Add the RPCs and the job."""
    core.handlers.add(TakeHosts, core.recoveries.take_hosts)
    core.handlers.add(GetRollbacks, core.recoveries.rollbacks)
    core.lifecycle.add_job(ServerJob.LINEAGE, core.recoveries.run)
