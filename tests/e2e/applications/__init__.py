"""Real applications behind the proxies, which record the handlers that requests have reached."""
