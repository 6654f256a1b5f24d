"""ACL writes, logins, and the other writes that a server authorizes itself."""
