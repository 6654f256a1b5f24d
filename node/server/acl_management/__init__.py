"""The writes that a server authorizes or completes itself.

These are ACL writes, batches and `logins`. `lockout` rejects a write that would lock the operators out, and
`pod_tokens` deletes the tokens of pods that are gone.

It may import `duties` and the folders below it; see `node.server`.
"""
