"""Applies a body transform to a response for an HTTP/2 client.

The input waits in the exchange's ``to_client``, unacknowledged, so flow control bounds it as for any response.
A piece is transformed only when the output of the previous one has been sent.
"""

from proxy.http.body import BodyTransform
from proxy.http.h2.exchange import Part, StreamExchange, StreamPeer, pump


def transform_queued_parts(exchange: StreamExchange, transform: BodyTransform, client: StreamPeer) -> None:
    """Transform and send what flow control and the exchange's ``transform_budget`` allow.

    After the last part, the transform is removed, and ``to_client`` holds the rest of the output.
    """
    pending_input, output = (
        exchange.to_client,
        [exchange.pending_output] if exchange.pending_output is not None else [],
    )
    while True:
        pump(exchange, output, None, 0, client, exchange.client_stream_id)
        exchange.pending_output = output[0] if output else None
        if output or not pending_input or exchange.transform_budget <= 0:
            return
        part = pending_input[0]
        data, part.data = bytes(part.data[: exchange.transform_budget]), part.data[exchange.transform_budget :]
        exchange.transform_budget -= len(data)
        is_last = part.end and not part.data
        if not part.data:
            pending_input.pop(0)
            if exchange.server is not None:
                exchange.server.acknowledge(exchange.server_stream_id, part.flow_bytes)
        converted = transform.convert(data, more=is_last or len(pending_input) > 0)
        if is_last:
            converted += transform.finish(part.trailers.fields if part.trailers is not None else [])
        exchange.waiting_bytes += len(converted) - len(data)
        if is_last:
            keeps_trailers = part.trailers is not None and transform.keeps_trailers
            pending_input.append(Part(converted, 0, end=not keeps_trailers))
            if keeps_trailers:
                pending_input.append(part)
            exchange.response_transform = None
            return
        if converted:
            output.append(Part(converted, 0, end=False))
