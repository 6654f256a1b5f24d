"""``/v1/discovery``: the catalog in Prometheus' ``http_sd`` format (Lictor extension)."""

from aiohttp import web

from node.api.http.reads.instances import CatalogInstances
from node.api.http.reads.lists import list_response
from node.api.http.reads.reading import filter_of
from node.api.http.requests.context import FILTER, Context, Routes
from node.api.http.requests.options import read_options
from node.api.http.responses.catalog import CatalogServiceRow, TargetGroup
from node.api.http.responses.respond import filtered_by_acls
from node.api.http.responses.shapes import catalog_service_shape
from raftstate.model.rows.catalog import InstanceHealth, to_catalog_service
from raftstate.model.values.address import host_port
from raftstate.model.values.clean import bare_host

routes = Routes("discovery", read=FILTER)


def _label(text: str) -> str:
    return "".join(letter if letter.isascii() and letter.isalnum() else "_" for letter in text)


def target(row: InstanceHealth) -> TargetGroup:
    """Return one target group with the labels of Prometheus' ``consul_sd_config``."""
    node = row.node
    service = row.service
    host = row.dial_address().strip("[]")
    labels = {
        "__meta_consul_address": node.address,
        "__meta_consul_dc": node.datacenter,
        "__meta_consul_health": row.status(),
        "__meta_consul_node": node.node,
        "__meta_consul_service": service.service,
        "__meta_consul_service_address": service.address,
        "__meta_consul_service_id": service.id,
        "__meta_consul_service_port": str(service.port),
        "__meta_consul_tags": f",{','.join(service.tags)}," if service.tags else ",,",
    }
    labels |= {f"__meta_consul_metadata_{_label(key)}": value for key, value in node.meta.items()}
    labels |= {f"__meta_consul_service_metadata_{_label(key)}": value for key, value in service.meta.items()}
    labels |= {f"__meta_consul_tagged_address_{_label(key)}": value for key, value in node.tagged_addresses.items()}
    return {"targets": [host_port(host, service.port)], "labels": labels}


@routes.add("GET", "/v1/discovery/prometheus", response=list[TargetGroup])
async def prometheus(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Targets for Prometheus' ``http_sd_configs``, filtered by ``?service=`` (repeatable) and ``?tag=``.

    Instances whose address is not an IP address or hostname are omitted, because Prometheus would reject them.
    """
    options = read_options(request.query, request.headers)
    services = request.query.getall("service", [])
    tags = {tag.lower() for tag in request.query.getall("tag", [])}
    catalog = await ctx.backend.query("catalog.services", {}, mode="stale")
    instances = CatalogInstances(ctx, services or catalog.raw)
    matches = await filter_of(options, CatalogServiceRow)
    rows = [
        row
        async for row in instances
        if tags <= {tag.lower() for tag in row.service.tags}
        and bare_host(row.dial_address())
        and (matches is None or await matches(catalog_service_shape(to_catalog_service(row.node, row.service))))
    ]
    hidden = instances.filtered or (catalog.filtered and not services)
    return await list_response(rows, lambda batch: list(map(target, batch)), filtered_by_acls(hidden))
