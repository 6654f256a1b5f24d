"""Shared helpers for tests of inbound HTTP/1.1."""

GET = b"GET /x HTTP/1.1\r\nHost: db\r\n\r\n"


def replies(data: bytes) -> list[tuple[int, dict[str, str], bytes]]:
    """Split a run of responses that have a Content-Length or are chunked."""
    found = []
    while data:
        head, _, data = data.partition(b"\r\n\r\n")
        start, *lines = head.split(b"\r\n")
        headers = {k.lower().decode(): v.decode() for k, v in (line.split(b": ", 1) for line in lines)}
        status, body = int(start.split()[1]), b""
        if headers.get("transfer-encoding") == "chunked":
            while True:
                size, _, data = data.partition(b"\r\n")
                count = int(size, 16)
                if not count:
                    while data[:2] != b"\r\n":
                        _, _, data = data.partition(b"\r\n")
                    data = data[2:]
                    break
                body += data[:count]
                assert data[count : count + 2] == b"\r\n"
                data = data[count + 2 :]
        elif status >= 200 and status not in (204, 304):
            size = int(headers["content-length"])
            body, data = data[:size], data[size:]
        found.append((status, headers, body))
    return found
