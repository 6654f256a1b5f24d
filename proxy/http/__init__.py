"""Code shared by all HTTP versions: exchanges, the filter pipeline and timeouts. ``h1`` and ``h2`` are codecs."""
