"""A running sidecar of 0.4.0 imports this module when it stops, which may be after an upgrade."""

from node.processes.sidecar.app_process import wait_for_app_exit

__all__ = ["wait_for_app_exit"]
