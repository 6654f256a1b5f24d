"""The client agent role: a node without a replica, which talks to the cluster's servers over RPC."""
