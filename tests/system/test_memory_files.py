"""Files in memory, also on a Python that lacks the call."""

import fcntl
import os

from repl.system import memory_files


def test_a_python_without_memfd_create_gets_a_file_in_memory(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with open(memory_files.create("test"), "r+b", buffering=0) as file:
        file.write(b"kept")
        assert os.pread(file.fileno(), 9, 0) == b"kept" and not os.get_inheritable(file.fileno())
        fcntl.fcntl(file, memory_files.F_GET_SEALS)
