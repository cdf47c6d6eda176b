"""The forker: a process that has imported the worker, and forks one for each request.

It has no thread and no event loop, so that a fork is safe. It decides nothing, and no worker needs
it after its start. `repl/node/supervisor/workers/launcher.py` is its client.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import importlib
import json
import os
import signal
import socket
import sys
from pathlib import Path
from typing import Final

from repl.config.addresses import parse_address
from repl.core.model.record import VolumeRecord
from repl.node.ipc import MESSAGE_BYTES_MAX, Message, encode
from repl.system import typed_json

#: What a worker imports only on use. After an upgrade, the files are of another release.
_IMPORTED_LATE: Final = (
    "uvloop",
    "repl.node.worker.forwarding.service",
    "encodings.ascii",
    "encodings.idna",
)
_NAME_FILE: Final = Path("/proc/self/comm")


def serve(requests_fd: int, lifeline_fd: int) -> int:
    """Answer the supervisor until it has gone. Return only in a new worker, with its channel."""
    _prepare()
    name = _NAME_FILE.read_bytes().rstrip()
    _NAME_FILE.write_bytes(b"repl-forker")
    with socket.socket(fileno=requests_fd) as sock:
        sock.setblocking(True)
        with contextlib.suppress(ConnectionError):
            while (received := socket.recv_fds(sock, MESSAGE_BYTES_MAX, 1))[0]:
                request, fds = json.loads(received[0]), received[1]
                reply: Message = {"id": request["id"]}
                if request["kind"] == "reap":
                    status = os.waitstatus_to_exitcode(os.waitpid(request["pid"], 0)[1])
                    sock.send(encode(reply | {"status": status}))
                elif _fork(sock, reply, fds[0]):
                    _NAME_FILE.write_bytes(name)
                    _die_with_pipe(lifeline_fd)
                    os.set_inheritable(fds[0], False)
                    return fds[0]
    os._exit(0)


def _prepare() -> None:
    """Do once what each worker would do on first use.

    Python counts references, so a worker copies each page with an object that it uses. The code
    that imports a module, compiles a pattern or evaluates an annotation lies in many pages.
    """
    for module in _IMPORTED_LATE:
        with contextlib.suppress(ImportError):
            importlib.import_module(module)
    parse_address("127.0.0.1:1")
    typed_json.prepare(VolumeRecord)
    # Replacing an entry of this cache writes to the old entry's name. Python 3.13 renames the call.
    (getattr(sys, "_clear_internal_caches", None) or sys._clear_type_cache)()
    gc.freeze()  # a collection would write to every object


def _fork(sock: socket.socket, reply: Message, channel_fd: int) -> bool:
    """Return True in the new process. Tell the supervisor of it, or of the error."""
    try:
        pid = os.fork()
    except OSError as error:
        sock.send(encode(reply | {"error": error.strerror}))
    else:
        if not pid:
            return True
        pidfd = os.pidfd_open(pid)
        socket.send_fds(sock, [encode(reply | {"pid": pid})], [pidfd])
        os.close(pidfd)
    os.close(channel_fd)
    return False


def _die_with_pipe(fd: int) -> None:
    """Have the kernel kill this process, even a stopped one, when the pipe's writer has gone."""
    # The owner belongs to an open file, so each worker needs its own.
    own = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_NONBLOCK)
    os.close(fd)
    fcntl.fcntl(own, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(own, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(own, fcntl.F_SETFL, os.O_NONBLOCK | os.O_ASYNC)
