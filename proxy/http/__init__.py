"""HTTP independent of its version: heads, local replies and the filter pipeline. ``h1`` and ``h2`` are the codecs."""
