"""The objects that ``lictor apply`` and an import manage, and the changes that bring a cluster to a desired state."""
