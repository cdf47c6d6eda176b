"""The entry point of `repl-csi`: its arguments, its socket and its signals."""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
import threading
from collections.abc import Sequence
from typing import Final

import repl
from repl.config.constants import CONTROL_DEFAULT
from repl.messages.errors import ReplError, UsageError

#: After SIGTERM, running calls get this long. An interrupted one is safe to repeat.
GRACE_S: Final = 20.0
_SCHEME: Final = "unix://"


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="repl-csi", description="The CSI driver csi.repl-nbd.", allow_abbrev=False
    )
    parser.add_argument("--endpoint", metavar="unix://PATH", required=True, help="where to listen")
    parser.add_argument(
        "--socket",
        metavar="PATH",
        default=os.environ.get("REPL_SOCKET") or CONTROL_DEFAULT,
        help="the control socket of this node's repld (default: %(default)s)",
    )
    parser.add_argument(
        "--enter-host",
        action="store_true",
        help="in a container: attach and mount with the host's replctl, through process 1",
    )
    parser.add_argument(
        "--register",
        action="store_true",
        help="for an endpoint in kubelet's plugins_registry: wait for repld, then register there",
    )
    parser.add_argument("--version", action="version", version=f"repl-csi {repl.__version__}")
    return parser.parse_args(argv)


def _serve(endpoint: str, socket_path: str, *, enters_host: bool, registers: bool) -> None:
    """Serve until SIGTERM or SIGINT. Raises ReplError."""
    what, path = f"Cannot listen on {endpoint!r}.", endpoint.removeprefix(_SCHEME)
    if path == endpoint or not os.path.isabs(path):
        why = "the calls carry no credentials, so it must be a Unix socket with an absolute path"
        raise UsageError(what, why, "repl-csi --endpoint unix:///run/repl-csi.sock")
    try:
        from repl.csi import registration
        from repl.csi.server import make_server
    except ModuleNotFoundError as error:
        why, advice = f"it needs the package {error.name}", "pip install 'repl-nbd[csi]'"
        raise ReplError("The driver cannot start.", why, advice, code="TOOL_MISSING") from None
    server, stop_asked = make_server(socket_path, enters_host=enters_host), threading.Event()
    if registers:
        # kubelet may try again only for a new socket. So exit, and let it restart the container.
        server.add_generic_rpc_handlers([registration.service(stop_asked.set)])
        registration.await_daemon(socket_path)
    umask = os.umask(0o077)
    try:
        server.add_insecure_port(f"unix:{path}")
    except RuntimeError:
        why = "its directory must exist and be writable, and the path have under 108 bytes"
        raise UsageError(what, why, "choose another --endpoint") from None
    finally:
        os.umask(umask)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop_asked.set())
    server.start()
    logging.info("Listening on %r, for repld on %r.", path, socket_path)
    while not stop_asked.wait(1):  # a signal that another thread gets does not end a wait
        pass
    server.stop(GRACE_S).wait()


def main(argv: Sequence[str] | None = None) -> int:
    """Run the driver and return its exit status."""
    found = _parse(argv)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s [%(levelname)s] %(message)s")
    # Children run another program at once, so gRPC need not pause for a fork.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
    try:
        path = os.path.abspath(found.socket)
        _serve(found.endpoint, path, enters_host=found.enter_host, registers=found.register)
    except ReplError as error:
        print(error.lines(), file=sys.stderr)
        return error.exit_status
    return 0


def entry() -> None:
    """Run as the console script."""
    sys.exit(main())


if __name__ == "__main__":
    entry()
