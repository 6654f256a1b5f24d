"""Event loops, clocks and measures of work."""
