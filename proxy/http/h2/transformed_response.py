"""Applies a body transform to a response for an HTTP/2 client.

The input waits in the exchange's ``to_client``, unacknowledged, so flow control bounds it as for any response.
A piece is transformed only when the output of the previous one has been sent.
"""

from __future__ import annotations

from proxy.http.body import BodyTransform
from proxy.http.h2.exchange import Part, StreamExchange, StreamPeer, pump


def transform_waiting(exchange: StreamExchange, transform: BodyTransform, client: StreamPeer) -> None:
    """Transform and send what flow control and the exchange's ``transform_budget`` allow.

    After the last part, the transform is removed, and ``to_client`` holds the rest of the output.
    """
    waiting, output = exchange.to_client, [exchange.transformed] if exchange.transformed is not None else []
    while True:
        pump(exchange, output, None, 0, client, exchange.client_stream_id)
        exchange.transformed = output[0] if output else None
        if output or not waiting or exchange.transform_budget <= 0:
            return
        part = waiting[0]
        data, part.data = bytes(part.data[: exchange.transform_budget]), part.data[exchange.transform_budget :]
        exchange.transform_budget -= len(data)
        ends = part.end and not part.data
        if not part.data:
            waiting.pop(0)
            if exchange.server is not None:
                exchange.server.acknowledge(exchange.server_stream_id, part.flow_bytes)
        converted = transform.convert(data, more=ends or len(waiting) > 0)
        if ends:
            converted += transform.finish(part.trailers.fields if part.trailers is not None else [])
        exchange.waiting_bytes += len(converted) - len(data)
        if ends:
            keeps_trailers = part.trailers is not None and transform.keeps_trailers
            waiting.append(Part(converted, 0, end=not keeps_trailers))
            if keeps_trailers:
                waiting.append(part)
            exchange.response_transform = None
            return
        if converted:
            output.append(Part(converted, 0, end=False))
