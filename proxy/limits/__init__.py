"""Rate limits and concurrency limits. Pure: the clock is passed in."""
