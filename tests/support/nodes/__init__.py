"""The ways to start nodes; TESTING.md has a table of them."""
