"""Federation, replication and peering."""
