"""What the Proxmox plugin decides without a daemon, and how it reports a daemon's absence."""

import socket
from pathlib import Path

import pytest

from tests.support.proxmox import PluginError, Storage


@pytest.fixture
def storage(tmp_path: Path) -> Storage:
    return Storage("alpha", tmp_path / "repld.sock")


def code_of(action, *arguments):
    with pytest.raises(PluginError) as raised:
        action(*arguments)
    return raised.value.code


@pytest.mark.parametrize(("host", "reported"), [(11, 11), (13, 13), (16, 15)])
def test_it_reports_the_hosts_api_version_up_to_the_highest_tested(storage, host, reported):
    storage.api_version = host
    assert storage.call("api") == [reported]


@pytest.mark.parametrize("kind", ["cloudinit", "fleece-0", f"state-{'x' * 40}"])
def test_the_disks_that_proxmox_names_itself_belong_to_their_guest(storage, kind):
    name = f"vm-999999999-{kind}"
    assert storage.call("parse_volname", name)[:3] == ["images", name, "999999999"]


@pytest.mark.parametrize("name", ["r0", "vm-100-disk-0\n", "vm-100-state-a/b", "vm-101-disk-0"])
def test_a_name_that_is_no_disk_of_the_guest_is_refused(storage, name):
    assert code_of(storage.alloc, 100, 4096, name) == "USAGE"


def test_a_size_that_is_no_number_is_refused(storage):
    assert code_of(storage.alloc, 100, "1; true") == "USAGE"


def test_a_new_storage_is_shared_without_the_option(storage):
    answer = storage.answer("on_add_hook", "repl", {"type": "repl"})
    assert answer["arguments"] == [{"type": "repl", "shared": 1}]


def test_a_storage_that_is_not_shared_is_refused(storage):
    storage.options = {}
    assert code_of(storage.on_storage, "activate_storage") == "USAGE"


def test_a_missing_daemon_is_an_error_and_no_empty_listing(storage):
    assert code_of(storage.sizes) == "DAEMON_UNREACHABLE"


def test_a_query_gives_up_on_a_daemon_that_hangs(storage):
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(storage.control))
        listener.listen()
        code = code_of(storage.on_disk, "volume_size_info", "vm-100-disk-0", 0.05)
    assert code == "DAEMON_UNREACHABLE"
