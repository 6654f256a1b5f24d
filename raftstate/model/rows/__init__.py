"""The rows that the servers store, and the rules for their fields."""
