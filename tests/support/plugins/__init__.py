"""What pytest and mypy load for every run."""
