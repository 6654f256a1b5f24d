"""Each action of the mesh entry's ``RequestNormalization``, in every role and HTTP version."""

from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.unit.proxy.filters.stage import INGRESS, Stage, configure, every_role_and_version, stage


async def outcome(s: Stage, path: str) -> str | int:
    """Return the path that the app received, or else the status."""
    s.server.seen.clear()
    response = await s.request(path)
    return s.server.seen[0].path if s.server.seen else response.status


async def deny_admin(s: Stage) -> None:
    permissions = (Permission("deny", HTTPMatch(path_prefix="/a/admin")), Permission("allow"))
    await s.intentions(Intention(s.caller.service, "api", permissions=permissions))


@every_role_and_version
async def test_escaped_slashes_are_kept_if_permissions_allow_every_interpretation(case) -> None:
    async with stage(case) as s:
        await deny_admin(s)
        assert await outcome(s, "/a/b%2Fc") == 400
        await configure(s, everywhere=True, PathWithEscapedSlashesAction="KEEP_UNCHANGED")
        assert await outcome(s, "/a/b%2Fc") == "/a/b%2Fc"
        assert await outcome(s, "/a%2Fadmin") == 400


@every_role_and_version
async def test_a_rule_about_one_path_leaves_the_others_alone(case) -> None:
    unusual = ("/a/resize/https://x/cat.png", "/a/b/./c", "/a/%7eme?q=//", "/a/caf%c3%a9")
    ambiguous = ("/a/release%252F1.2", "/a/caf%E9.pdf", "/a/two%0Alines", "/a/100%")
    async with stage(case) as s:
        await deny_admin(s)
        assert [await outcome(s, path) for path in unusual] == list(unusual)
        assert await outcome(s, "/a//" + "b" * 2044) == "/a//" + "b" * 2044
        assert await outcome(s, "/a//" + "b" * 2045) == "/a/" + "b" * 2045
        assert await outcome(s, "/a//admin") == 403
        assert await outcome(s, "/a/admin/../b") == "/a/b", "an app that keeps dot segments would see /a/admin"
        assert await outcome(s, "/a/b//../../admin") != "/a/b//../../admin"
        assert [await outcome(s, path) for path in ambiguous] == [400] * 4
        await configure(s, everywhere=True, PathWithEscapedSlashesAction="KEEP_UNCHANGED")
        assert [await outcome(s, path) for path in ambiguous] == list(ambiguous)
        for path in ("/a/b/%252E%252E/admin", "/a/ad%E9min", "/a/b/%c0%ae%c0%ae/admin", "/a/b/..;/admin"):
            response = await s.request(path)
            assert response.status == 400
            assert b"Insecure" not in response.body
        await configure(s, everywhere=True, MergeSlashes=True)
        assert await outcome(s, "/a/b//c") == "/a/b/c"


@every_role_and_version
async def test_escaped_slashes_are_rejected_until_the_action_is_removed(case) -> None:
    async with stage(case) as s:
        await configure(s, PathWithEscapedSlashesAction="REJECT_REQUEST")
        assert [await outcome(s, path) for path in ("/a/b%2fc", "/a/b%5Cc", "/a?%2F")] == [400, 400, "/a?%2F"]
        assert b"PathWithEscapedSlashesAction" in (await s.request("/a/b%2Fc")).body
        await configure(s)
        assert await outcome(s, "/a/b%2fc") == "/a/b%2fc"


@every_role_and_version
async def test_escaped_slashes_are_decoded_once_before_permissions_apply(case) -> None:
    async with stage(case) as s:
        await configure(s, PathWithEscapedSlashesAction="UNESCAPE_AND_FORWARD")
        assert await outcome(s, "/a/b%2Fc%5cd%252F?%2F") == "/a/b/c\\d%252F?%2F"
        await deny_admin(s)
        assert await outcome(s, "/a%2Fadmin") == 403


@every_role_and_version
async def test_escaped_slashes_are_redirected_on_the_same_host(case) -> None:
    async with stage(case) as s:
        await configure(s, PathWithEscapedSlashesAction="UNESCAPE_AND_REDIRECT")
        for path, location in {"/a%2Fb?%2F": "/a/b?%2F", "/%2Fhost/a": "/host/a", "/%5Chost": "/host"}.items():
            response = await s.request(path)
            assert (response.status, response.headers["location"]) == (307, location)
        assert not s.server.seen


@every_role_and_version
async def test_slashes_are_merged_in_the_path_only(case) -> None:
    async with stage(case) as s:
        assert await outcome(s, "/a///b?//") == "/a///b?//"
        await configure(s, MergeSlashes=True)
        assert await outcome(s, "/a///b?//") == "/a/b?//"


@every_role_and_version
async def test_headers_with_underscores_are_allowed_dropped_or_rejected(case) -> None:
    async with stage(case) as s:
        statuses = []
        for action in ("ALLOW", "DROP_HEADER", "REJECT_REQUEST"):
            await configure(s, HeadersWithUnderscoresAction=action)
            statuses.append((await s.send("GET", "/a", {"x_one": "1", "x-two": "a_b"})).status)
        assert statuses == [200, 200, 400]
        assert [(one.headers.get("x_one"), one.headers["x-two"]) for one in s.server.seen] == [
            ("1", "a_b"),
            (None, "a_b"),
        ]


@every_role_and_version
async def test_without_normalization_the_path_is_matched_as_sent(case) -> None:
    async with stage(case) as s:
        await deny_admin(s)
        assert await outcome(s, "/a/b/../admin") == 403
        await configure(s, everywhere=True, InsecureDisablePathNormalization=True)
        assert await outcome(s, "/a/b/../admin") == "/a/b/../admin"
        if s.role == INGRESS:
            assert await outcome(s, "/a/../other") == "/a/../other"
