"""The API's endpoints, one module per family. The code that serves them is in the parent package."""
