"""The service by which kubelet learns of the driver, when its socket appears in `plugins_registry`.

Kubernetes' registrar sidecar would exit again and again on a node without `repld`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Final

import grpc

from repl.api.client import Client
from repl.csi import protocol
from repl.csi.cluster import DRIVER_NAME, Cluster
from repl.messages.errors import ReplError

RETRY_PAUSE_S: Final = 1.0

_log = logging.getLogger("repl.csi")


def await_daemon(socket_path: str) -> None:
    """Return once a `repld` of a cluster answers, because kubelet asks for its name at once."""
    said = ""
    while True:
        try:
            Cluster(Client(socket_path)).own_node()
            return
        except ReplError as error:
            if said != error.code:
                _log.info("This node gets no volumes yet: %r", error.lines())
            said = error.code
        time.sleep(RETRY_PAUSE_S)


def service(on_refused: Callable[[], None]) -> grpc.GenericRpcHandler:
    """Return the service. It names no endpoint, so kubelet uses the same socket for all calls."""
    classes = protocol.make_classes(
        {"Info": "1:type 2:name 4:versions:string*", "Outcome": "2:error"}
    )
    info = classes["Info"](type="CSIPlugin", name=DRIVER_NAME, versions=["1.0.0"])

    def on_outcome(request: bytes, _context: grpc.ServicerContext) -> bytes:
        if error := classes["Outcome"].FromString(request).error:
            _log.warning("kubelet has not registered the driver, which exits: %r", error)
            on_refused()
        else:
            _log.info("kubelet has registered the driver.")
        return b""

    return grpc.method_handlers_generic_handler(
        "pluginregistration.Registration",
        {
            "GetInfo": grpc.unary_unary_rpc_method_handler(lambda *_: info.SerializeToString()),
            "NotifyRegistrationStatus": grpc.unary_unary_rpc_method_handler(on_outcome),
        },
    )
