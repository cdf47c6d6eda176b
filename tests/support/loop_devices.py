"""The loop devices of a machine of namespaces. A real one loses them with its power."""

import contextlib
import os
from pathlib import Path

from repl.attach.drivers import loop_cleaner, loop_device
from repl.attach.host.processes import ProcessId


@contextlib.contextmanager
def freeing_loop_devices():
    """Do the work of each cleaner of a loop device that is killed during the block."""
    cleaners = dict(_cleaners())
    try:
        yield
    finally:
        for process, (device, binding) in cleaners.items():
            if not process.alive and loop_device.binding_of(device) == binding:
                with contextlib.suppress(OSError), loop_device.reopened_loop(device, binding) as it:
                    loop_device.clear(it)


def _cleaners():
    """Yield the running cleaners, each with its device and that one's binding."""
    for entry in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            # Reading the arguments of any process could wait for a device that hangs.
            if Path("/proc", entry, "comm").read_bytes() != b"sh\n":
                continue
            words = os.fsdecode(Path("/proc", entry, "cmdline").read_bytes()).split("\0")
            if words[3:4] == [loop_cleaner.NAME]:
                device, _path, diskseq = words[4:7]
                if (binding := loop_device.binding_of(device)).endswith(f":{diskseq}"):
                    yield ProcessId.of(int(entry)), (device, binding)
