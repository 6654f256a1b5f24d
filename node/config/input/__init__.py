"""Parses user input from requests and files: JSON with Consul's field names, and configuration entries."""
