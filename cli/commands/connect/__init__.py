"""``lictor connect``, ``gateway`` and ``exec``: turn flags into the settings that `node.processes.sidecar` runs."""
