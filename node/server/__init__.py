"""The server role: a replica of the cluster's state, RPC for the agents, and the leader's duties."""
