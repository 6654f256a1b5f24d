"""Other commands of the CLI, and the manual's examples."""
