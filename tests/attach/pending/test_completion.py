"""The job's files and locks, and its requests to a primary of an older release."""

import threading

import pytest

from repl.attach.attachments import Attachments
from repl.attach.completion import complete_release
from repl.attach.host.processes import ProcessId
from repl.attach.pending.rule import PendingRelease
from repl.messages.errors import NoSuchThing, Refused
from tests.attach.errors import raises_code
from tests.attach.fakes import FakeHost
from tests.cli import recorded

PENDING = PendingRelease("r0", "00000000000000aa", 3, ProcessId(1, 2, "boot"))


class OlderPrimary:
    def __init__(self, volume_id=PENDING.volume_id):
        self._volume_id = volume_id
        self.released = []

    def volume(self, name):
        return recorded.volume(name, volume_id=self._volume_id)

    def run(self, command, _volume, _timeout_s):
        if command.volume_id:
            raise Refused("beta has not run the command.", code="PEER_TOO_OLD")
        self.released.append(command.number)


class WithoutTheVolume:
    def run(self, *_arguments):
        raise NoSuchThing("There is no volume r0.")


@pytest.fixture
def here(tmp_path):
    made = Attachments(tmp_path, FakeHost(), start=None)
    with made.locked("r0"):
        made.pending.add(PENDING)
    return made


def test_a_stored_release_is_read_back(here):
    assert here.pending.all() == [PENDING]


@pytest.mark.parametrize(("volume_id", "released"), [(PENDING.volume_id, [3]), ("bb", [])])
def test_an_older_primary_gets_the_release_only_for_the_same_volume(here, volume_id, released):
    primary = OlderPrimary(volume_id)
    complete_release(primary, here, "r0", "alpha")
    assert (primary.released, here.pending.all()) == (released, [])


def test_a_blank_replica_does_not_end_the_release(here):
    with raises_code("PEER_TOO_OLD"):
        complete_release(OlderPrimary(volume_id=""), here, "r0", "alpha")
    assert here.pending.all() == [PENDING]


def test_the_release_of_a_deleted_volume_ends(here):
    complete_release(WithoutTheVolume(), here, "r0", "alpha")
    assert here.pending.all() == []


def test_the_job_does_nothing_during_an_acquire(here):
    with here.folder("r0").keeping_daemon_out(wait_s=0), raises_code("ATTACH_BUSY"):
        complete_release(OlderPrimary(), here, "r0", "alpha")


def test_a_command_waits_for_the_job_instead_of_failing(here):
    has_lock = threading.Event()

    def command():
        with here.locked("r0"):
            has_lock.set()

    with here.folder("r0").locked_for_daemon():
        threading.Thread(target=command).start()
        assert not has_lock.wait(0.1)
    assert has_lock.wait(20)
