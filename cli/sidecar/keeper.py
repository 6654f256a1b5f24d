"""A running sidecar of 0.4.0 imports this module when it reloads, which may be after an upgrade."""

from node.processes.sidecar.keeper import Keeper

__all__ = ["Keeper"]
