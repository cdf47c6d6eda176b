"""Which of a path's users can write to it."""

import subprocess

import pytest

from repl.attach.host.host import Host


@pytest.mark.parametrize(("mode", "is_writer"), [("rb", False), ("r+b", True), ("ab", True)])
def test_only_a_process_with_a_writable_descriptor_is_a_writer(tmp_path, mode, is_writer):
    (tmp_path / "file").touch()
    with (tmp_path / "file").open(mode) as file:
        options = {"stdin": subprocess.PIPE, "pass_fds": [file.fileno()], "cwd": tmp_path}
        with subprocess.Popen(["cat"], **options) as user:
            assert Host().writers([str(tmp_path)]) == ([user.pid] if is_writer else [])
