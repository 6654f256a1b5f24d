"""``lictor demo``: a local cluster with two apps that shows intentions, revocation and failover."""
