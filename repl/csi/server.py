"""The gRPC server: it gives each call to the method of that name, and turns errors into codes."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import grpc

from repl.api.client import Client
from repl.csi import protocol
from repl.csi.calls import CallFailed, Turns, failure_of
from repl.csi.cluster import Cluster
from repl.csi.host import Programs
from repl.csi.identity import Identity
from repl.csi.node import NodeService
from repl.csi.protocol import Fields, Message
from repl.csi.publishing import Publishing
from repl.csi.snapshots import Snapshots
from repl.csi.volumes import Volumes
from repl.messages.errors import ReplError

#: More than the workers of all sidecars together, so that a probe never waits behind them.
THREADS: Final = 160
#: These calls change nothing and come often, so only their failures are logged.
_QUERY: Final = re.compile("Get|List|Probe|Validate")

_log = logging.getLogger("repl.csi")


def make_server(socket_path: str, *, enters_host: bool) -> grpc.Server:
    """Return a server for all three services, which does not listen yet."""
    cluster, turns = Cluster(Client(socket_path)), Turns()
    parts = (
        Identity(cluster),
        Volumes(cluster, turns),
        Publishing(cluster, turns),
        Snapshots(cluster, turns),
        NodeService(cluster, turns, Programs(socket_path, enters_host=enters_host)),
    )
    server = grpc.server(ThreadPoolExecutor(THREADS))
    for service, methods in protocol.SERVICES.items():
        handlers = {}
        for method in methods.split():
            name = re.sub("(?<=.)([A-Z])", r"_\1", method).lower()
            (serve,) = (getattr(part, name) for part in parts if hasattr(part, name))
            handlers[method] = _handler(method, serve)
        name = f"{protocol.PACKAGE}.{service}"
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(name, handlers)])
    return server


def _handler(method: str, serve: Callable[[Message], Fields]) -> Any:
    request_class, response_class = protocol.classes_of(method)

    def handle(request: Message, context: grpc.ServicerContext) -> Message:
        # A request is never logged whole: its mount flags may be secret.
        names = (getattr(request, key, "") for key in ("volume_id", "snapshot_id", "name"))
        subject = next(filter(None, names), "")[:128]
        try:
            response = response_class(**serve(request))
        except ReplError as error:
            failure = failure_of(error)
        except OSError as error:
            failure = CallFailed(grpc.StatusCode.INTERNAL, str(error))
        except CallFailed as error:
            failure = error
        else:
            if not _QUERY.search(method):
                _log.info("%s %r: done", method, subject)
            return response
        text = str(failure)[:1500]
        _log.warning("%s %r: %s: %r", method, subject, failure.status.name, text)
        context.abort(failure.status, text)

    return grpc.unary_unary_rpc_method_handler(
        handle, request_class.FromString, response_class.SerializeToString
    )
