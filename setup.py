"""What an installation compiles: the modules of the hot path, from the same sources, by mypyc.

Everything else about the package is in pyproject.toml. The compiled modules are an option: where
no C compiler, no Python headers or no mypyc is found, the package is installed interpreted and does
the same, slower. An editable installation is never compiled, so that what is edited is what runs.

`REPL_OPT_LEVEL=0` turns the C compiler's optimizer off, which shortens a build.
`REPL_COMPILE=no` installs interpreted; `REPL_COMPILE=yes` makes it an error if that cannot be.
Must never decide anything at run time: `repl/system/build.py` says which build it is.
"""

from __future__ import annotations

import contextlib
import os
import sys
import tomllib
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.errors import BaseError, CCompilerError

#: What a write passes through, from a device or a socket to the peer and to the disk. The rest of
#: the package runs rarely, and compiling it would only make an installation slower.
#: `repl/core/model/record.py` must stay out: the records' JSON form is made from their
#: annotations, which a compiled class does not keep.
COMPILED_FILES = (
    "nbdserver/buffers.py",
    "nbdserver/connection.py",
    "nbdserver/disk/cached_writes.py",
    "nbdserver/disk/fifo.py",
    "nbdserver/disk/order.py",
    "nbdserver/disk/queue.py",
    "nbdserver/disk/ring.py",
    "nbdserver/disk/staging.py",
    "nbdserver/files/allocation.py",
    "nbdserver/latency.py",
    "nbdserver/linux/writeback.py",
    "nbdserver/protocol.py",
    "nbdserver/proxy/relay.py",
    "nbdserver/requests.py",
    "nbdserver/transmission.py",
    "nbdserver/wire/replies.py",
    "nbdserver/wire/validation.py",
    "repl/attach/client/fuse_file.py",
    "repl/attach/client/read_polling.py",
    "repl/attach/client/relay_loop.py",
    "repl/attach/client/replay_buffer.py",
    "repl/core/membership/connect.py",
    "repl/core/membership/generations.py",
    "repl/core/membership/handover.py",
    "repl/core/membership/process_pause.py",
    "repl/core/membership/roles.py",
    "repl/core/dispatch.py",
    "repl/core/forwarding/effects.py",
    "repl/core/forwarding/gateway.py",
    "repl/core/forwarding/history.py",
    "repl/core/forwarding/hosting.py",
    "repl/core/forwarding/messages.py",
    "repl/core/forwarding/order.py",
    "repl/core/forwarding/view.py",
    "repl/core/growth/state.py",
    "repl/core/holder/state.py",
    "repl/core/model/bitmap.py",
    "repl/core/model/coverage.py",
    "repl/core/model/gate.py",
    "repl/core/model/guards.py",
    "repl/core/model/intents.py",
    "repl/core/model/link_load.py",
    "repl/core/model/liveness.py",
    "repl/core/model/missed.py",
    "repl/core/model/outbox.py",
    "repl/core/model/pins.py",
    "repl/core/model/ranges.py",
    "repl/core/model/read_lease.py",
    "repl/core/model/write.py",
    "repl/core/model/write_log.py",
    "repl/core/parts.py",
    "repl/core/replication/pinning.py",
    "repl/core/replication/receiver.py",
    "repl/core/replication/writes.py",
    "repl/core/resync/source.py",
    "repl/core/state/durability.py",
    "repl/core/state/invariants.py",
    "repl/core/state/volume_state.py",
    "repl/core/timers.py",
    "repl/core/verify/state.py",
    "repl/core/volume.py",
    "repl/core/wire.py",
    "repl/disk/delta/delta.py",
    "repl/link/connection.py",
    "repl/link/framed_socket.py",
    "repl/link/send_window.py",
    "repl/node/clock.py",
    "repl/node/worker/datapath/busy_poll.py",
    "repl/node/worker/datapath/client_reads.py",
    "repl/node/worker/datapath/client_writes.py",
    "repl/node/worker/datapath/latency.py",
    "repl/node/worker/datapath/loop.py",
    "repl/node/worker/datapath/own_writes.py",
    "repl/node/worker/datapath/pacing.py",
    "repl/node/worker/datapath/peer_writes.py",
    "repl/node/worker/datapath/resync_reads.py",
    "repl/node/worker/datapath/split_writes.py",
    "repl/node/worker/forwarding/attempts.py",
    "repl/node/worker/forwarding/backend.py",
    "repl/node/worker/forwarding/frames.py",
    "repl/node/worker/forwarding/link.py",
    "repl/node/worker/forwarding/result.py",
    "repl/system/tls/stream.py",
    "repl/disk/replica/checks.py",
    "repl/disk/replica/truncation.py",
)
#: Without these each call from one compiled function to another goes through the dynamic linker's
#: table, and none is inlined.
DIRECT_CALLS = ("-fvisibility=hidden", "-fno-plt")
#: Python's `-Wall` includes this warning, whose check takes minutes in half a million lines.
QUICK_PARSING = "-Wno-misleading-indentation"
#: The steps of an installation that compile: not those for metadata, nor an editable one's.
BUILDS = frozenset({"build", "build_ext", "bdist_wheel"})


def extensions() -> list[Extension]:
    """Return the compiled modules as setuptools wants them; none if there shall be none."""
    wish = os.environ.get("REPL_COMPILE", "auto")
    if wish not in ("auto", "yes", "no"):
        sys.exit(f"REPL_COMPILE={wish}: it is auto, yes or no")
    if wish == "no" or not BUILDS.intersection(sys.argv):
        return []
    try:
        from mypyc.build import mypycify
    except ImportError as error:
        if wish == "yes":
            sys.exit(f"REPL_COMPILE=yes: mypyc cannot be imported ({error}): pip install mypy")
        return []
    # A library that is not installed while the package is built is as good as untyped.
    flags = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent"]
    level = os.environ.get("REPL_OPT_LEVEL", "2")
    found = mypycify([*flags, *COMPILED_FILES], opt_level=level, debug_level="0")
    for extension in found:
        extension.extra_compile_args = [*extension.extra_compile_args, *DIRECT_CALLS, QUICK_PARSING]
    return found + c_modules()


def c_modules() -> list[Extension]:
    """Return the modules that are written in C, as pyproject.toml lists them."""
    table = tomllib.loads(Path("pyproject.toml").read_text())["tool"]["repl"]
    found = []
    for name, pattern in table["c-modules"].items():
        sources = sorted(str(source) for source in Path().glob(pattern))
        if sources:
            found.append(Extension(name, sources, extra_compile_args=table["c-flags"]))
    return found


class AllOrNothing(build_ext):
    """Compiles every module, or installs none of them.

    The modules share one library. One that was built beside a library that was not (a compiler that
    runs out of memory) could not be imported, where its source could.
    """

    def run(self) -> None:
        try:
            super().run()
        except (BaseError, CCompilerError, OSError) as error:
            if os.environ.get("REPL_COMPILE") == "yes":
                raise
            self.warn(f"the hot path stays interpreted: {error}")
            for extension in self.extensions:
                self._remove(self.get_ext_fullpath(extension.name))
                self._remove(os.path.join(self.build_lib, self.get_ext_filename(extension.name)))
            self.extensions = []

    @staticmethod
    def _remove(path: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.remove(path)


setup(ext_modules=extensions(), cmdclass={"build_ext": AllOrNothing})
