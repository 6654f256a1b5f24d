"""A generated check that all commands and pages agree with what has happened, through every live node."""
