"""What a handler gets from a request, and how it rejects one.

`context` declares routes, and has the `Context` that each handler receives. `options` parses parameters, `permit`
checks permissions, and the `errors` become responses.

It may import only `responses` of this package.
"""
