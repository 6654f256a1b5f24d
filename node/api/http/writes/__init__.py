"""What write endpoints share.

`writing` reads a body and applies a command, after `write_permissions` and `entry_limits` have checked it. `dry_run`
predicts the result, and `entry_warnings` reports what is valid but probably a mistake.

It may import `reads`, `acl`, `requests` and `responses`.
"""
