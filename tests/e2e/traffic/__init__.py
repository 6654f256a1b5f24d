"""Routing, balancing and limits for HTTP and gRPC calls."""
