"""A stall: a server's event loop is held, while its thread sends notices as `StallNotifier` does."""

from tests.simulation.server import SimServer
from tests.simulation.world import World


def stall(world: World, server: SimServer, seconds: float) -> None:
    """Stall a running server. A crash or a pause stops its thread too."""
    if not server.alive or world.now < server.paused_until:
        return
    core = server.core
    plan = core.plan_for_stall()
    server.pause(seconds)
    began_as = (server.life, server.paused_until)
    if plan is None:
        return

    def send_notices() -> None:
        now = server.clock()
        if (server.life, server.paused_until) == began_as and world.now < server.paused_until and now < plan.end_at:
            core.stall_notice_sent_at = lambda: now
            for peer in plan.peers:
                server._send(peer, plan.notice)
            world.after(core.config.heartbeat_s / server.rate, send_notices)

    world.after((plan.start_at - server.clock()) / server.rate, send_notices)
