"""What operators use against overload: the report of the costliest callers, and configured rate limits."""
