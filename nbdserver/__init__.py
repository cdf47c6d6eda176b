"""An NBD server that is independent of replication.

`Handshake` and `RequestReader` are sans-IO: they take bytes and return events or requests. `Server`
accepts clients and negotiates with them, `Connection` drives one negotiated socket, and
`FileBackend` serves a plain file. To serve other storage, implement `Backend` and pass it to
`Connection`. docs/nbdserver.md has an example.

All protocol rules come from the NBD specification, proto.md of the NetworkBlockDevice project.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from nbdserver.admission import Credentials, TlsMode
    from nbdserver.buffers import ByteBudget, Chunk
    from nbdserver.connection import Connection
    from nbdserver.counters import HandshakeCounters, TransmissionCounters
    from nbdserver.direct_backend import DirectFileBackend
    from nbdserver.disk.direct import DirectRefused
    from nbdserver.errors import ClientError, ListenError, LocalError
    from nbdserver.export import Backend, ExportInfo, Refusal
    from nbdserver.file_backend import FileBackend
    from nbdserver.file_service import FileService
    from nbdserver.handshake import Agreed, Handshake
    from nbdserver.limits import LimitInvalid, Limits
    from nbdserver.ordering.reconnect_barrier import ReconnectBarrier
    from nbdserver.protocol import Option, Reply
    from nbdserver.requests import Request, Responder, StatusRequest
    from nbdserver.server import Lookup, OnAgreed, Server
    from nbdserver.terms import ReplyStyle, Terms
    from nbdserver.tls import TlsServerFiles
    from nbdserver.transmission import RequestReader

__all__ = [
    "Agreed",
    "Backend",
    "ByteBudget",
    "Chunk",
    "ClientError",
    "Connection",
    "Credentials",
    "DirectFileBackend",
    "DirectRefused",
    "ExportInfo",
    "FileBackend",
    "FileService",
    "Handshake",
    "HandshakeCounters",
    "LimitInvalid",
    "Limits",
    "ListenError",
    "LocalError",
    "Lookup",
    "OnAgreed",
    "Option",
    "ReconnectBarrier",
    "Refusal",
    "Reply",
    "ReplyStyle",
    "Request",
    "RequestReader",
    "Responder",
    "Server",
    "StatusRequest",
    "Terms",
    "TlsMode",
    "TlsServerFiles",
    "TransmissionCounters",
]

#: The module that defines each public name. It is imported on first use, so that a program that
#: needs only `nbdserver.protocol` or `nbdserver.limits` does not load asyncio and ssl.
_MODULES = {
    "Agreed": "handshake",
    "Backend": "export",
    "ByteBudget": "buffers",
    "Chunk": "buffers",
    "ClientError": "errors",
    "Connection": "connection",
    "Credentials": "admission",
    "DirectFileBackend": "direct_backend",
    "DirectRefused": "disk.direct",
    "ExportInfo": "export",
    "FileBackend": "file_backend",
    "FileService": "file_service",
    "Handshake": "handshake",
    "HandshakeCounters": "counters",
    "LimitInvalid": "limits",
    "Limits": "limits",
    "ListenError": "errors",
    "LocalError": "errors",
    "Lookup": "server",
    "OnAgreed": "server",
    "Option": "protocol",
    "ReconnectBarrier": "ordering.reconnect_barrier",
    "Refusal": "export",
    "Reply": "protocol",
    "ReplyStyle": "terms",
    "Request": "requests",
    "RequestReader": "transmission",
    "Responder": "requests",
    "Server": "server",
    "StatusRequest": "requests",
    "Terms": "terms",
    "TlsMode": "admission",
    "TlsServerFiles": "tls",
    "TransmissionCounters": "counters",
}

if not TYPE_CHECKING:  # a type checker would accept any misspelt name if it saw `__getattr__`

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = globals()[name] = getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
        return value

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
