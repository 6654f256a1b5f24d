"""A node's API and RPCs without a cluster."""
