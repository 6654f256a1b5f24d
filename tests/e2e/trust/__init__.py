"""ACLs, certificate authorities, keys and joining."""
