"""Where the demonstration keeps its files: an ext4 on the volume, or records where that cannot be.

`Records` stands in for a user who may not mount: the same promises, without a filesystem.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from pathlib import Path
from typing import Protocol, Self

import writer
from nodes import COMMAND_DEADLINE_S, DemoFailed


def check_filesystem(image: Path) -> str:
    """Let e2fsck check everything and change nothing; return its summary. Raises DemoFailed."""
    done = subprocess.run(
        ["e2fsck", "-f", "-n", image.name],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        cwd=image.parent,
        timeout=COMMAND_DEADLINE_S,
        env={**os.environ, "PATH": f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"},
        check=False,
    )
    if done.returncode != 0:
        raise DemoFailed(f"e2fsck ended with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout.splitlines()[-1]


class Place(Protocol):
    """Something on one node's volume that can be written to and checked."""

    def writer_arguments(self) -> list[str]: ...

    def digest(self, name: str) -> str:
        """Return the SHA-256 of what is stored under the name, as hexadecimal text."""
        ...


class Files:
    """Files in the filesystem that a node has mounted."""

    def __init__(self, mount_point: Path) -> None:
        if not mount_point.is_mount():
            raise DemoFailed(f"nothing is mounted on {mount_point}")
        self._mount_point = mount_point

    def writer_arguments(self) -> list[str]:
        return ["files", str(self._mount_point)]

    def digest(self, name: str) -> str:
        path = self._mount_point / name
        if not path.exists():
            return "absent"
        return hashlib.sha256(path.read_bytes()).hexdigest()


class Records:
    """Records on the bare volume, over NBD."""

    def __init__(self, uri: str) -> None:
        self._uri = uri

    def writer_arguments(self) -> list[str]:
        return ["records", self._uri]

    def digest(self, name: str) -> str:
        handle = writer.connect(self._uri)
        data = handle.pread(writer.RECORD_BYTES, writer.record_offset(name))
        handle.shutdown()
        return hashlib.sha256(data).hexdigest()


class Writing:
    """A writer process and the promises that it has printed so far: name → SHA-256."""

    def __init__(self, place: Place, seed: int, count: int) -> None:
        self.promises: dict[str, str] = {}
        self._process = subprocess.Popen(
            [sys.executable, writer.__file__, *place.writer_arguments(), str(seed), str(count)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            start_new_session=True,
        )

    def read_promises(self, at_least: int) -> None:
        """Read lines until so many promises were made. Raises DemoFailed if the writer ends."""
        while len(self.promises) < at_least:
            if not self._read_one():
                raise DemoFailed(f"the writer ended after {len(self.promises)} writes")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Kill the writer if it still runs; what it has promised by then stays promised."""
        self._process.kill()
        while self._read_one():
            pass
        assert self._process.stdout is not None
        self._process.stdout.close()
        self._process.wait()

    def _read_one(self) -> bool:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        # A line cut off by a kill promises nothing: its last character is missing.
        if not line.endswith("\n"):
            return False
        name, digest = line.split()
        self.promises[name] = digest
        return True
