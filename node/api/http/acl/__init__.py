"""ACL enforcement for the HTTP API: the permissions that each request needs, and result filtering."""
