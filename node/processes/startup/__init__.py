"""From a node's files to its running parts: its installation, its enrollment, and its process."""
