"""The shared proxy (``lictor connect -all``): the sidecars of several services in one process."""
