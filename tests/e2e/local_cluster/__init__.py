"""Local clusters, the demo, the tutorials and the pytest plugin."""
