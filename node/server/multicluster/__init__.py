"""A server's links to other clusters. They are implemented in `node.multicluster`."""
