"""The mesh CA on the leader.

`authority` creates and rotates roots and signs leaves, with the rules in `node.security.ca`. `linked_trust` follows
the roots of linked clusters. `external_ca` has the root signed by another CA, such as Vault (`vault_client`).
`leaf_ttl` applies the configured lifetime of leaves.

It may import no other folder of `node.server`.
"""
