"""What all HTTP versions share: exchanges, the filter pipeline and timeouts. ``h1`` and ``h2`` are the codecs."""
