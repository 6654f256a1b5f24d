"""The mesh CA on the leader, and its trust in the CAs of linked clusters."""
