"""Shares the event loop fairly between callers, and accounts for what each one uses."""
