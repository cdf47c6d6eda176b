"""Failing one system call of this process, which is named by the product's code that makes it.

It covers the calls that the product makes through `os`, `fcntl`, `open`, `mmap` and `threading`,
and fallocate(2) and io_uring_setup(2). It does not cover sockets, or what a ring carries out.
"""

import builtins
import fcntl
import io
import mmap
import os
import sys
import threading
from pathlib import Path

from nbdserver.disk import ring
from nbdserver.linux import fallocate

ROOT = Path(__file__).resolve().parents[2]
PRODUCT = (f"{ROOT}/repl/", f"{ROOT}/nbdserver/")
SYNCS = ("fsync", "fdatasync")
_OF_OS = (
    *SYNCS,
    *("open", "dup", "eventfd", "stat", "lstat", "fstat", "statvfs", "fstatvfs", "readlink"),
    *("read", "pread", "preadv", "write", "pwrite", "pwritev", "lseek", "ftruncate"),
    *("listdir", "scandir", "mkdir", "rmdir", "rename", "replace", "unlink"),
    *("getxattr", "setxattr", "posix_fadvise"),
)
#: A place is a call with so many of the product's frames above it.
DEPTH = 5


class FailingCalls:
    """The calls of this process from now on. The first one at the place `target` fails."""

    def __init__(self, target, number, report):
        self._target = target
        self._number = number
        self._report = report
        self._seen = set()
        #: The open descriptors on which a sync has failed.
        self._spoiled = set()
        for name in _OF_OS:
            self._wrap(os, name)
        for owner, name in (
            (fcntl, "fcntl"),
            (fcntl, "flock"),
            (builtins, "open"),
            (io, "open"),
            (mmap, "mmap"),
            (threading.Thread, "start"),
            (fallocate, "fallocate"),
            (ring, "_set_up_uring"),
        ):
            self._wrap(owner, name)

    def _wrap(self, owner, name):
        call = getattr(owner, name)

        def stand_in(*arguments, **keywords):
            self._before(name, arguments)
            result = call(*arguments, **keywords)
            if name == "open":  # a descriptor's number is used again
                self._spoiled.discard(result if isinstance(result, int) else result.fileno())
            return result

        setattr(owner, name, stand_in)

    def _before(self, name, arguments):
        if name in SYNCS and arguments[0] in self._spoiled:
            self._report(sync_repeated=True)
        place = _place_of(name)
        if not place or place in self._seen:
            return
        self._seen.add(place)
        if self._target is None:
            self._report(place=place)
        if place != self._target:
            return
        self._report(has_struck=True)
        if name in SYNCS:
            self._spoiled.add(arguments[0])
        if name == "start":
            raise RuntimeError("can't start new thread")
        paths = [each for each in arguments[:1] if isinstance(each, str | Path)]
        raise OSError(self._number, os.strerror(self._number), *paths)


def _place_of(name):
    """Return the call's name and its callers, or "" unless it is the product's."""
    frame = sys._getframe(3)
    callers = []
    while frame is not None and len(callers) < DEPTH:
        path = frame.f_code.co_filename
        if path.startswith(PRODUCT):
            callers.append(f"{os.path.basename(path)}:{frame.f_lineno}")
        elif not callers and path.startswith((f"{ROOT}/tests/", "<frozen importlib")):
            return ""
        frame = frame.f_back
    return " ".join([name, *callers]) if callers else ""
