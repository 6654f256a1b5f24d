"""What `status`, `why` and `check` report, and whether their advice works."""
