"""``/v1/acl``: the endpoints of tokens, policies, roles, auth methods and binding rules."""
