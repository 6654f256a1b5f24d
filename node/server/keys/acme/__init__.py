"""Gateway certificates from ACME CAs (RFC 8555). The leader orders and renews them.

- Only the leader places orders, so a compromised gateway cannot use the account at the CA, and the gateways share
  one certificate.
- A new leader restarts unfinished orders. That wastes nothing, because the account key is stored before it is used,
  and CAs reuse an account's pending orders and authorizations.
- Every gateway responds to every challenge, because Lictor does not know which gateway a name resolves to.
- Lictor has its own ACME client. Python's ``acme`` package makes blocking calls. It also cannot send the field
  ``replaces``, which tells the CA which certificate an order renews.
"""
