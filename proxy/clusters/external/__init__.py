"""External services, which a terminating gateway calls on behalf of the mesh."""
