"""Sets quotas on a broker. No Python client of the tests has this request."""

import socket
import struct

_ALTER_CLIENT_QUOTAS = 49
_SECONDS = 60.0


def set_quotas(address: str, client_id: str, **quotas: float) -> None:
    """Set quotas such as `producer_byte_rate`. The brokers apply them a moment later."""
    request = (
        struct.pack(">hhihii", _ALTER_CLIENT_QUOTAS, 0, 1, -1, 1, 1) + _text("client-id") + _text(client_id)
    )
    request += struct.pack(">i", len(quotas))
    request += b"".join(_text(name) + struct.pack(">d?", value, False) for name, value in quotas.items())
    request += b"\0"  # not only a validation
    host, port = address.rsplit(":", 1)
    with (
        socket.create_connection((host, int(port)), _SECONDS) as connection,
        connection.makefile("rb") as file,
    ):
        connection.sendall(struct.pack(">i", len(request)) + request)
        response = file.read(int.from_bytes(file.read(4)))
    assert struct.unpack_from(">iiih", response)[-1] == 0, response


def _text(value: str) -> bytes:
    return struct.pack(">h", len(value)) + value.encode()
