"""A browser calls a service with a JWT from another origin, through a gateway."""

import pytest
from playwright.async_api import Page

from tests.support.trust.jwt import ISSUER, SIGNER, provider
from tests.unit.proxy.filters.stage import INGRESS, JWT, rule, stage

pytestmark = pytest.mark.asyncio(loop_scope="module")

CALL = """([url, token]) => fetch(url, {method: "PUT", headers: {Authorization: `Bearer ${token}`}})
    .then(response => response.status, () => "blocked")"""


async def test_a_cross_origin_call_with_a_jwt(page: Page) -> None:
    async with stage((INGRESS, "http", "http")) as s:
        origin, api = f"http://localhost:{s.port}", f"http://127.0.0.1:{s.port}"
        cors = {"AllowMethods": ["PUT"], "AllowHeaders": ["Authorization"]}
        await s.caller.push(jwt_providers=(provider(),))
        await s.rules(
            rule("/", SkipDefaultJWT=True),
            rule("/ours", CORS={**cors, "AllowOrigins": [origin]}),
            rule("/theirs", CORS={**cors, "AllowOrigins": ["https://other.example"]}),
            Default=JWT,
        )
        tab = await page.context.new_page()  # the fixture's own page must not log errors
        await tab.goto(origin)
        token = SIGNER.token(iss=ISSUER)
        calls = [[f"{api}/ours", token], [f"{api}/ours", "invalid"], [f"{api}/theirs", token]]
        assert [await tab.evaluate(CALL, call) for call in calls] == [200, 401, "blocked"]
        await tab.close()
