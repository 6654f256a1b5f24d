"""What federation and peering share: calls to another cluster, watches on it, and heartbeats."""
