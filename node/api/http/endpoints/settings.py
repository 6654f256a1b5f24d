"""A node's effective settings, and those that the cluster owns."""

from aiohttp import web

from node.api.http.requests.context import ACL_WRITE, AGENT_READ, Context, Routes
from node.api.http.requests.errors import NotSupported
from node.api.http.responses.respond import json_response
from node.api.http.writes.writing import body_as, write
from node.config.declarations import SETTINGS
from node.config.explain import EffectiveSetting, NodeSettings, explain
from node.config.shared import checked_change
from raftstate.model.rows.cluster_settings import ClusterSettings
from raftstate.model.wire import Wire
from raftstate.state.commands import SetClusterSetting

routes = Routes("settings", read=AGENT_READ, write=ACL_WRITE)


class NewSetting(Wire, frozen=True):
    """A setting, and its value as on the command line."""

    name: str
    value: str


class StoredSetting(NewSetting, frozen=True):
    """The result of a change."""

    changed: bool
    needs_restart: bool


@routes.add("GET", "/v1/agent/settings", response=list[EffectiveSetting])
async def effective_settings(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Each of this agent's settings, with its value and where that comes from."""
    return json_response(explain(*_settings(ctx)))


@routes.add("PUT", "/v1/operator/settings", body=NewSetting, response=StoredSetting)
async def set_setting(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Change a setting on all nodes that have no value of their own for it."""
    body = await body_as(ctx, request, NewSetting)
    stored = (await ctx.backend.query("settings.get", {})).decode(ClusterSettings)
    running, _, _ = _settings(ctx)
    row = checked_change(body.name, body.value, running, stored)
    changed = await write(ctx, request, SetClusterSetting(row))
    needs_restart = not SETTINGS[row.name].setting.reloads
    return json_response(
        StoredSetting(name=row.name, value=row.field_value, changed=changed, needs_restart=needs_restart)
    )


def _settings(ctx: Context) -> NodeSettings:
    if ctx.options.settings is None:
        raise NotSupported("Reading the settings of this agent", "read its configuration")
    return ctx.options.settings()
