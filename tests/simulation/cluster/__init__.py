"""Whole clusters of the real ``lictor`` program, on the simulated operating system. See TESTING.md."""
