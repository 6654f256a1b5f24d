"""Matching of paths, headers and query parameters, shared by permissions, routes and filters. Pure."""
