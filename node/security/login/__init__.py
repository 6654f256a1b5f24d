"""Login with another system's token: verifies it, reads its claims, and maps them to ACL permissions."""
