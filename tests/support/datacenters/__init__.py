"""Scenarios in federated and peered clusters."""
