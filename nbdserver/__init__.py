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
    from nbdserver.admission import Credentials as Credentials
    from nbdserver.admission import TlsMode as TlsMode
    from nbdserver.buffers import ByteBudget as ByteBudget
    from nbdserver.buffers import Chunk as Chunk
    from nbdserver.connection import Connection as Connection
    from nbdserver.counters import HandshakeCounters as HandshakeCounters
    from nbdserver.counters import TransmissionCounters as TransmissionCounters
    from nbdserver.direct_backend import DirectFileBackend as DirectFileBackend
    from nbdserver.disk.direct import DirectRefused as DirectRefused
    from nbdserver.errors import ClientError as ClientError
    from nbdserver.errors import ListenError as ListenError
    from nbdserver.errors import LocalError as LocalError
    from nbdserver.export import Backend as Backend
    from nbdserver.export import ExportInfo as ExportInfo
    from nbdserver.export import Refusal as Refusal
    from nbdserver.file_backend import FileBackend as FileBackend
    from nbdserver.file_service import FileService as FileService
    from nbdserver.handshake import Agreed as Agreed
    from nbdserver.handshake import Handshake as Handshake
    from nbdserver.limits import LimitInvalid as LimitInvalid
    from nbdserver.limits import Limits as Limits
    from nbdserver.ordering.reconnect_barrier import ReconnectBarrier as ReconnectBarrier
    from nbdserver.protocol import Option as Option
    from nbdserver.protocol import Reply as Reply
    from nbdserver.requests import Request as Request
    from nbdserver.requests import Responder as Responder
    from nbdserver.requests import StatusRequest as StatusRequest
    from nbdserver.server import Lookup as Lookup
    from nbdserver.server import OnAgreed as OnAgreed
    from nbdserver.server import Server as Server
    from nbdserver.terms import ReplyStyle as ReplyStyle
    from nbdserver.terms import Terms as Terms
    from nbdserver.tls import TlsServerFiles as TlsServerFiles
    from nbdserver.transmission import RequestReader as RequestReader


#: The public names of each module. It is imported on first use, so that a program that needs only
#: `nbdserver.protocol` or `nbdserver.limits` does not load asyncio and ssl.
_NAMES = {
    "admission": ["Credentials", "TlsMode"],
    "buffers": ["ByteBudget", "Chunk"],
    "connection": ["Connection"],
    "counters": ["HandshakeCounters", "TransmissionCounters"],
    "direct_backend": ["DirectFileBackend"],
    "disk.direct": ["DirectRefused"],
    "errors": ["ClientError", "ListenError", "LocalError"],
    "export": ["Backend", "ExportInfo", "Refusal"],
    "file_backend": ["FileBackend"],
    "file_service": ["FileService"],
    "handshake": ["Agreed", "Handshake"],
    "limits": ["LimitInvalid", "Limits"],
    "ordering.reconnect_barrier": ["ReconnectBarrier"],
    "protocol": ["Option", "Reply"],
    "requests": ["Request", "Responder", "StatusRequest"],
    "server": ["Lookup", "OnAgreed", "Server"],
    "terms": ["ReplyStyle", "Terms"],
    "tls": ["TlsServerFiles"],
    "transmission": ["RequestReader"],
}
_MODULES = {name: module for module, names in _NAMES.items() for name in names}

if not TYPE_CHECKING:  # a type checker would accept any misspelt name if it saw `__getattr__`
    __all__ = sorted(_MODULES)

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = globals()[name] = getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
        return value

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
