"""Both forms of :class:`Headers`, a block of bytes and a list of fields, behave like a plain list."""

from hypothesis import given
from hypothesis import strategies as st

from proxy.message.headers import Field, HeaderNames, Headers, folded, headers_of

names = st.sampled_from(
    [b"a", b"A", b"ab", b"a-b", b"A_b", b"a-b-c", b"Host", b"_", b"-", b"1", b"q", b"x-long-name"]
)
values = st.sampled_from([b"", b"1", b"a: 2", b"with\ta tab", b"\xe9" * 9, b"host: longer than a word or two"])
field_lists = st.lists(st.tuples(names, values), max_size=6)


def both(fields: list[Field]) -> tuple[list[Field], list[Headers]]:
    """Return the fields with names in lower case, and each form of them."""
    lower = [(name.lower(), value) for name, value in fields]
    return lower, [Headers(list(lower)), Headers(None, b"".join(b"\r\n%b: %b" % field for field in fields))]


def assert_is(headers: Headers, expected: list[Field]) -> None:
    assert headers.fields() == expected
    assert Headers(None, headers.block()).fields() == expected


@given(field_lists, names.map(bytes.lower))
def test_reading(fields: list[Field], wanted: bytes) -> None:
    lower, forms = both(fields)
    exact = [value for name, value in lower if name == wanted]
    for headers in forms:
        assert headers.values(wanted) == exact
        assert headers.first(wanted) == (exact[0] if exact else None)
        assert headers.values_folded(wanted) == [value for name, value in lower if folded(name) == folded(wanted)]
        assert_is(headers, lower)


@given(field_lists, st.lists(names, max_size=3), st.lists(names, max_size=1))
def test_removing(fields: list[Field], removed: list[bytes], prefixes: list[bytes]) -> None:
    lower, forms = both(fields)
    kept = [
        (name, value)
        for name, value in lower
        if folded(name) not in map(folded, removed) and not folded(name).startswith(tuple(map(folded, prefixes)))
    ]
    for headers in forms:
        result = headers.without(HeaderNames(removed, prefixes))
        assert (result is headers) == (kept == lower)
        assert headers.has_any(HeaderNames(removed, prefixes)) == (kept != lower)
        assert_is(result, kept)


@given(field_lists, field_lists, names.map(bytes.lower), st.dictionaries(values, values))
def test_editing(fields: list[Field], extra: list[Field], edited: bytes, changes: dict[bytes, bytes]) -> None:
    lower, forms = both(fields)
    replaced = [
        (name, changes.get(value, value) if name == edited else value)
        for name, value in lower
        if name != edited or changes.get(value) != b""
    ]
    for headers in forms:
        assert_is(headers.plus(headers_of(extra)), lower + both(extra)[0])
        assert_is(headers.with_host(b"h"), [(b"host", b"h"), *(field for field in lower if field[0] != b"host")])
        assert_is(headers.replacing(edited, changes), replaced)
        assert_is(headers, lower)
