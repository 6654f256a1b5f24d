"""Instance selection shared by the HTTP API and DNS: prepared queries, and sorting by distance."""
