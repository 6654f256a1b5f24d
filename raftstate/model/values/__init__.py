"""Small values and their syntax: durations, addresses, names, PEM and filters."""
