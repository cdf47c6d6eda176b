"""Listening sockets: what is taken over, what is refused and how, what is removed at the end."""

from __future__ import annotations

import os
import socket
import stat
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from repl.config.resolver import Endpoint
from repl.messages.errors import ConfigInvalid, PermissionRefused, Refused
from repl.node.supervisor.listeners.sockets import listen_tcp, listen_unix
from repl.node.supervisor.process import state_dir
from repl.node.supervisor.process.state_dir import LOCK_NAME, StateDirLock
from tests.attach.errors import raises_code
from tests.support.daemon import PORTS

SETTING = "[node] control"


def test_unix_listener_accepts_has_its_mode_and_is_removed_on_close(tmp_path: Path) -> None:
    path = tmp_path / "new" / "folder" / "s"
    with listen_unix(str(path), 0o600, SETTING), socket.socket(socket.AF_UNIX) as client:
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        client.connect(str(path))
    assert not path.exists()


def test_path_that_somebody_else_bound_meanwhile_is_left_alone(tmp_path: Path) -> None:
    path = tmp_path / "s"
    with ExitStack() as second:
        with listen_unix(str(path), 0o600, SETTING):
            path.rename(tmp_path / "elsewhere")
            second.enter_context(listen_unix(str(path), 0o600, SETTING))
        assert path.exists()
    assert not path.exists()


def test_listener_with_a_full_backlog_counts_as_alive(tmp_path: Path) -> None:
    path = str(tmp_path / "s")
    with socket.socket(socket.AF_UNIX) as owner:
        owner.bind(path)
        owner.listen(0)
        waiting = []
        while True:
            client = socket.socket(socket.AF_UNIX)
            waiting.append(client)
            client.setblocking(False)
            try:
                client.connect(path)
            except BlockingIOError:
                break
        with pytest.raises(Refused) as failure, listen_unix(path, 0o600, SETTING):
            pass
        assert failure.value.code == "ADDRESS_IN_USE"
        for client in waiting:
            client.close()
    assert os.path.exists(path)


def test_link_to_a_socket_is_not_followed(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(tmp_path / "real"))
    (tmp_path / "s").symlink_to(tmp_path / "real")
    with pytest.raises(ConfigInvalid), listen_unix(str(tmp_path / "s"), 0o600, SETTING):
        pass
    assert (tmp_path / "real").exists()


def test_tcp_port_is_free_again_at_once_after_close() -> None:
    port = PORTS.take()
    for _ in range(3):
        listener = listen_tcp(Endpoint("127.0.0.1", port))
        with socket.create_connection(("127.0.0.1", port)):
            accepted, _ = listener.accept()
            listener.close()
            accepted.close()


def test_ipv6_address_is_listened_on_and_written_in_brackets() -> None:
    port = PORTS.take()
    listener = listen_tcp(Endpoint("::1", port))
    assert str(Endpoint("::1", port)) == f"[::1]:{port}"
    with socket.create_connection(("::1", port)):
        pass
    listener.close()


def test_folder_that_cannot_be_written_is_a_permission_error() -> None:
    with pytest.raises(PermissionRefused), listen_unix("/sys/repld-test/s", 0o600, SETTING):
        pass


def test_state_dir_and_what_is_made_above_it_outlive_a_loss_of_power(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
    above = tmp_path / "new"
    for _ in range(2):
        StateDirLock(str(above / "state")).close()
        # Also when it was there: who made it may have been killed before this.
        assert above.stat().st_ino in synced
        synced.remove(above.stat().st_ino)
    assert synced == [tmp_path.stat().st_ino]


def test_state_dir_is_free_again_after_close_and_the_lock_names_its_holder(
    tmp_path: Path,
) -> None:
    path = str(tmp_path / "state")
    for _ in range(2):
        lock = StateDirLock(path)
        assert (tmp_path / "state" / LOCK_NAME).read_text() == f"{os.getpid()}\n"
        with pytest.raises(Refused):
            StateDirLock(path)
        lock.close()


@pytest.fixture
def fstab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An fstab that does not exist yet."""
    monkeypatch.setattr(state_dir, "FSTAB", tmp_path / "fstab")
    return tmp_path / "fstab"


@pytest.mark.parametrize("given", ["my disk", "my disk/state", "link/state"])
def test_no_state_is_made_under_a_mount_point_that_lacks_its_filesystem(
    tmp_path: Path, fstab: Path, given: str
) -> None:
    point = tmp_path / "my disk"
    point.mkdir()
    (tmp_path / "link").symlink_to(point)
    fstab.write_text(f"/dev/mapper/locked {tmp_path}/my\\040disk/ ext4 nofail 0 2\n")
    with raises_code("STATE_DIR_NOT_MOUNTED", Refused):
        StateDirLock(str(tmp_path / given))
    assert not list(point.iterdir())


def test_other_lines_of_fstab_do_not_prevent_a_new_state(tmp_path: Path, fstab: Path) -> None:
    lines = ["LABEL=root / ext4", f"#/dev/a {tmp_path} ext4", f"/dev/b {tmp_path}/sta ext4"]
    fstab.write_text("\n".join([*lines, "/dev/c none swap", "", "incomplete"]))
    StateDirLock(str(tmp_path / "state")).close()
    assert (tmp_path / "state" / LOCK_NAME).exists()


def test_a_state_that_exists_is_used_whatever_fstab_says(tmp_path: Path, fstab: Path) -> None:
    StateDirLock(str(tmp_path / "state")).close()
    fstab.write_text(f"/dev/gone {tmp_path} ext4 nofail 0 2\n")
    with closing(StateDirLock(str(tmp_path / "state"))), raises_code("STATE_DIR_IN_USE"):
        StateDirLock(str(tmp_path / "state"))
