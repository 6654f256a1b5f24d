"""The mesh CA on the leader.

`authority` creates and rotates roots and signs leaves, with the rules in `node.security.ca`. `linked_trust` follows
the roots of linked clusters.

It may import no other folder of `node.server`.
"""
