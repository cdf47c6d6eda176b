"""The exceptions of the NBD server, in two main families.

A `ClientError` is the client's fault. It closes that connection, is logged once and affects no
other client. A `LocalError` is a bug in the server and is never swallowed. Neither is raised for a
connection that simply ended.
"""


class ClientError(Exception):
    """The client broke the rule that the message names. Its connection must be closed."""


class HandshakeViolation(ClientError):
    """The client sent invalid or too much data during the handshake."""


class HandshakeLimit(HandshakeViolation):
    """An otherwise valid handshake exceeded the limit named `limit`."""

    def __init__(self, limit: str, text: str) -> None:
        super().__init__(text)
        self.limit = limit


class TransmissionViolation(ClientError):
    """The client sent data after the handshake that makes the rest of the stream unparsable."""


class ClientStalled(ClientError):
    """The client did not send or read the next bytes within the timeout."""


class LocalError(Exception):
    """The server violated one of its own invariants, for example by replying twice to a request."""


class ListenError(OSError):
    """The server cannot listen on an address. `address` is printable, and `why` is the reason."""

    def __init__(self, address: str, why: str) -> None:
        super().__init__(f"cannot listen on {address}: {why}")
        self.address = address
        self.why = why
