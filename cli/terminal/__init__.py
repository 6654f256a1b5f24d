"""What commands read and print: `flags`, `input` files, `output` and `progress`.

It may import only `errors` and `compiled` of `cli`.
"""
