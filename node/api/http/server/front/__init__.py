"""The HTTP listener. It serves plain requests on a fast path, and passes all others to aiohttp's protocol.

The fast path has three costs. There are two parsers, so tests compare their responses byte for byte. Lictor needs a
substitute for aiohttp's request class. It also calls the undocumented constructor of aiohttp's
``UrlMappingMatchInfo``.
"""
