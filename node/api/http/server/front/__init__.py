"""The HTTP listener. It serves plain requests on a fast path, and passes all others to aiohttp's protocol."""
