"""Upgrades, rollbacks and clusters that mix releases."""
