"""The route behind the intentions matrix agrees with ``intentions/check``."""

import json
import random

import pytest

from tests.support.api.http_api import serving

EXACT = "/v1/connect/intentions/exact"
ACTIONS = [{"Action": action} for action in ("allow", "deny")]
RULES = [action | {"HTTP": {"PathPrefix": path}} for action in ACTIONS for path in ("/", "/a")]


@pytest.mark.slow
async def test_generated_intentions(tmp_path):
    rng = random.Random(1)
    sources = {"web": "web", "Web": "Web", "db": "db", "web@eu.peer": "peer:eu/web"}
    seen = set()
    async with serving(tmp_path) as node:
        for name in ("web", "api"):
            await node.put("/v1/agent/service/register", {"Name": name, "ID": f"{name}-1"})
        for _ in range(150):
            source = rng.choice(("*", "web", "web-1", "peer:eu/web"))
            destination = rng.choice(("*", "api", "api-1"))
            body = rng.choice(ACTIONS if destination == "*" else [*ACTIONS, {"Permissions": rng.sample(RULES, 2)}])
            await node.put(f"{EXACT}?source={source}&destination={destination}", body)
            cells = json.loads(await node.put("/v1/mesh/verdicts", {"Pairs": [[name, "api"] for name in sources]}))
            rows = await node.get("/v1/connect/intentions")
            for reference, cell in zip(sources.values(), cells, strict=True):
                check = await node.get(f"/v1/connect/intentions/check?source={reference}&destination=api")
                assert cell["Verdict"] == check["Verdict"], (reference, rows)
                assert cell["Intention"] in check["Reason"]
                seen.add(cell["Verdict"])
            for row in rng.sample(rows, 2) if len(rows) > 4 else ():
                async with node.http.delete(f"{node.url}/v1/connect/intentions/{row['ID']}") as response:
                    assert response.ok
    assert len(seen) == 6


async def test_a_change_is_assumed_and_not_stored(tmp_path):
    async with serving(tmp_path) as node:

        async def decide(**change):
            (cell,) = json.loads(await node.put("/v1/mesh/verdicts", {"Pairs": [["web", "api"]], **change}))
            return cell

        await node.put(f"{EXACT}?source=*&destination=api", {"Action": "deny"})
        await node.put(f"{EXACT}?source=web&destination=api", {"Action": "allow", "Ports": ["http"]})
        stored = await decide()
        assert stored["Verdict"] == "allowed"
        assert (await decide(Delete=[stored["Intention"]]))["Verdict"] == "denied"
        draft = {"SourceName": "web", "DestinationName": "api", "Permissions": RULES[:1]}
        assert (await decide(Intentions=[draft]))["Verdict"] == "all-http"
        assert await decide() == stored
