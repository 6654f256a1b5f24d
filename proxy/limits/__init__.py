"""Rate limits, concurrency limits, and the token bucket that other budgets use. Pure: the clock is passed in."""
