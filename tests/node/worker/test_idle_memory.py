"""When a worker frees its buffers, and which of the staging buffers it may free."""

from nbdserver.disk.staging import Staging
from repl.node.worker.idle_memory import IDLE_AFTER_S, REPEAT_S, ReleaseSchedule


def test_a_volume_in_use_keeps_its_buffers() -> None:
    schedule = ReleaseSchedule()
    assert not any(schedule.take_turn(now_s, now_s - 1) for now_s in range(100))


def test_an_idle_volume_releases_once_and_then_only_rarely() -> None:
    schedule = ReleaseSchedule()
    times_s = [now_s for now_s in range(40) if schedule.take_turn(now_s, used_s=0)]
    assert times_s == [IDLE_AFTER_S + turn * REPEAT_S for turn in range(3)]


def test_a_burst_just_after_a_release_gets_its_own() -> None:
    schedule = ReleaseSchedule()
    assert schedule.take_turn(100, used_s=0)
    assert schedule.take_turn(101 + IDLE_AFTER_S, used_s=101)


def test_background_work_just_after_a_release_gets_its_own() -> None:
    schedule = ReleaseSchedule()
    assert schedule.take_turn(100, used_s=0)
    schedule.on_background_work()
    assert schedule.take_turn(101, used_s=0)


def test_a_staging_buffer_keeps_its_data_until_it_is_free() -> None:
    staging = Staging()
    slot = staging.take(4)
    assert slot is not None
    slot.view[:4] = b"data"
    staging.release_memory()
    assert slot.view[:4] == b"data"
    slot.release()
    staging.release_memory()
    assert slot.view[:4] == bytes(4)
