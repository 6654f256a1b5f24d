"""What needs the cluster's keys: the key ring, external CAs, ACME and backups."""
