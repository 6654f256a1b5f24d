"""``lictor kubernetes``: prepares a cluster, and starts the processes of `node.processes.kubernetes`."""
