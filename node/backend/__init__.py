"""How a node reads and writes the cluster's state, whatever its role."""
