"""The listener, and what happens to a request before its handler runs."""
