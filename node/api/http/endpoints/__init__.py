"""The API's endpoints, one module per group. The code that serves them is in the parent package."""
