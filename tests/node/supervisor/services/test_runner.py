"""The runner with real programs: order, failures, time limits, holds and leftovers."""

import asyncio
import contextlib

import pytest

from repl.config.services import parse_service
from repl.messages.errors import ReplError
from repl.node.supervisor.services import runner
from repl.node.supervisor.services.backoff import Backoff
from repl.node.supervisor.services.group import Group
from repl.node.supervisor.services.states import Duty, State, StopReason
from repl.node.supervisor.services.survivors import Presence
from tests.node.supervisor.services.stage import in_loop, until


async def serve(opened):
    opened.follow(Duty.RUN)
    await opened.await_start()


async def leave(opened):
    opened.follow(Duty.LEAVE)
    await opened.await_start()


@in_loop
async def test_services_start_in_order_survive_a_pause_and_stop_in_reverse(stage):
    opened = stage.open("a", "b", "c")
    await serve(opened)
    opened.follow(Duty.WAIT)
    await serve(opened)
    assert (opened.state, stage.take_calls()) == (State.RUNNING, ["start a", "start b", "start c"])
    await leave(opened)
    assert (opened.state, stage.take_calls()) == (State.STOPPED, ["stop c", "stop b", "stop a"])
    assert stage.events == ["SERVICE_STARTED"] * 3 + ["SERVICE_STOPPED"] * 3


def test_new_time_limit_restarts_nothing_not_even_after_a_crash(stage):
    patient = {"service": stage.entry("a"), "stop_timeout_s": 120}

    @in_loop
    async def changed():
        opened = stage.open("a", "b")
        await serve(opened)
        opened.change([parse_service(patient), opened.services[1].settings])
        await opened.await_start()
        assert opened.services[0].settings.stop_timeout_s == 120
        assert stage.take_calls() == ["start a", "start b"]

    @in_loop
    async def restarted():
        await serve(stage.open(patient, "b"))

    changed()
    restarted()
    assert not any(call.startswith("stop") for call in stage.calls())


@pytest.mark.parametrize("trouble", ["fail-start-b", "hang-start-b"])
@in_loop
async def test_failed_start_is_undone_and_remembered_until_a_retry(stage, trouble):
    stage.make(trouble)
    limit_s = 1 if trouble.startswith("hang") else 60
    opened = stage.open("a", {"service": stage.entry("b"), "start_timeout_s": limit_s}, "c")
    with pytest.raises(ReplError) as failure:
        await serve(opened)
    assert (failure.value.code, opened.state) == ("SERVICE_FAILED", State.FAILED)
    assert stage.take_calls() == ["start a", "start b", "stop b", "stop a"]
    stage.mend(trouble)
    await leave(opened)
    assert opened.state is State.FAILED
    opened.retry()
    assert (opened.state, opened.error, stage.calls()) == (State.STOPPED, None, [])


@in_loop
async def test_start_that_fails_while_the_volume_pauses_is_tried_again(stage):
    stage.make("fail-start-a")
    stage.is_disturbed = True
    opened = stage.open("a")
    opened.follow(Duty.RUN)
    await until(lambda: len(stage.calls()) >= 2)
    stage.mend("fail-start-a")
    await opened.await_start()
    assert (opened.state, stage.events) == (State.RUNNING, ["SERVICE_STARTED"])


@in_loop
async def test_loss_of_the_role_interrupts_a_start_and_no_failed_stop_ends_the_cleanup(stage):
    stage.make("hang-start-c")
    stage.make("fail-stop-b")
    opened = stage.open("a", "b", "c", "d")
    opened.follow(Duty.RUN)
    await until(lambda: "start c" in stage.calls())
    await leave(opened)
    assert stage.take_calls()[3:] == ["stop c", "stop b", "stop a"]
    assert opened.state is State.FAILED
    stage.mend("fail-stop-b")
    opened.retry()
    await opened.await_start()
    assert (opened.state, stage.calls()) == (State.STOPPED, ["stop b"])


@in_loop
async def test_failed_stop_calls_a_demotion_off_and_keeps_the_earlier_services(stage):
    stage.make("fail-stop-b")
    opened = stage.open("a", "b", "c")
    await serve(opened)
    with pytest.raises(ReplError):
        await opened.stop(StopReason.DEMOTION)
    opened.release(StopReason.DEMOTION)
    await opened.await_start()
    assert stage.calls()[3:] == ["stop c", "stop b", "start b", "start c"]
    assert (opened.state, opened.error) == (State.RUNNING, None)


@pytest.mark.parametrize(
    ("hold", "state"), [(StopReason.OPERATOR, State.RUNNING), (StopReason.CLOSING, State.HELD)]
)
@in_loop
async def test_only_the_hold_for_a_stop_of_the_daemon_outlasts_a_role_change(stage, hold, state):
    opened = stage.open("a")
    await serve(opened)
    await opened.stop(hold)
    assert opened.state is State.HELD
    await leave(opened)
    await serve(opened)
    assert opened.state is state


@pytest.mark.parametrize(
    ("configured", "duty", "damage", "calls"),
    [
        ("ab", Duty.RUN, None, ["start a", "start b"]),
        ("ab", Duty.WAIT, None, []),
        ("ab", Duty.LEAVE, None, ["stop b", "stop a"]),
        ("ac", Duty.RUN, None, ["stop b", "stop a", "start a", "start c"]),
        ("", Duty.RUN, None, ["stop b", "stop a"]),
        ("ab", Duty.LEAVE, "{", ["stop b", "stop a"]),
        ("ab", Duty.LEAVE, '{"boot_id": "earlier", "started": ["unit:app"]}', []),
    ],
)
def test_next_daemon_adopts_or_stops_what_a_crash_left(stage, configured, duty, damage, calls):
    @in_loop
    async def crashed():
        await serve(stage.open("a", "b"))

    @in_loop
    async def restarted():
        opened = stage.open(*configured)
        opened.follow(duty)
        await opened.await_start()

    crashed()
    stage.take_calls()
    if damage is not None:
        (stage.folder / "services/r0.json").write_text(damage)
    restarted()
    assert stage.calls() == calls


@pytest.mark.parametrize(
    "entry", ["unit:other", "command:/nowhere/app", "mount:/nowhere/data", "mount:/etc"]
)
@in_loop
async def test_obstacle_is_known_on_the_secondary_and_fails_the_start(stage, entry):
    opened = stage.open(entry)
    await leave(opened)
    await until(lambda: opened.obstacles)
    with pytest.raises(ReplError) as failure:
        await serve(opened)
    assert failure.value.code == opened.obstacles[0].code == "SERVICE_UNAVAILABLE"
    assert stage.calls() == []


@in_loop
async def test_unit_that_keeps_failing_is_restarted_twice_and_then_given_up(stage):
    opened = stage.open("unit:app")
    await serve(opened)
    (stage.folder / "properties").write_text("ActiveState=failed\n")
    await until(lambda: opened.state is State.FAILED)
    with contextlib.suppress(ReplError):
        await opened.await_start()
    assert stage.calls() == ["start app.service", "stop app.service"] * 3


@in_loop
async def test_unit_is_stopped_without_its_ordering_when_the_daemon_stops(stage):
    opened = stage.open("unit:app")
    await serve(opened)
    await opened.close()
    assert stage.calls()[-1] == "--job-mode=ignore-dependencies stop app.service"
    assert not (stage.folder / "services/r0.json").exists()


@pytest.mark.parametrize(
    ("properties", "system", "is_lost"),
    [
        ("ActiveState=active SubState=exited Type=oneshot RemainAfterExit=yes", "running", False),
        ("ActiveState=inactive Type=oneshot RemainAfterExit=no", "running", False),
        ("ActiveState=inactive Type=oneshot RemainAfterExit=yes", "running", True),
        ("ActiveState=failed Type=oneshot RemainAfterExit=no", "running", True),
        ("ActiveState=inactive Type=notify RemainAfterExit=no", "degraded", True),
        ("ActiveState=inactive Type=notify RemainAfterExit=no", "stopping", False),
        ("ActiveState=inactive", "running", True),
        ("ActiveState=reloading SubState=reload", "running", False),
        ("ActiveState=activating SubState=start", "running", False),
        ("ActiveState=activating SubState=auto-restart", "running", True),
        ("Failed to connect to bus", "", False),
    ],
)
@in_loop
async def test_unit_is_lost_unless_it_is_active_or_has_done_its_work(
    stage, properties, system, is_lost
):
    (stage.folder / "properties").write_text(properties.replace(" ", "\n"))
    (stage.folder / "system").write_text(system)
    (unit,) = stage.open("unit:app").services
    await unit.why_lost()
    assert bool(await unit.why_lost()) == is_lost


@pytest.mark.parametrize("trouble", ["fail-monitor-b", "hang-monitor-b"])
@in_loop
async def test_monitor_restarts_its_service_and_the_later_ones_and_is_told_to_no_other(
    stage, trouble
):
    limit_s = 0.3 if trouble.startswith("hang") else 60
    watched = {"service": stage.entry("b"), "monitor": True, "monitor_timeout_s": limit_s}
    stage.make(trouble)
    opened = stage.open("a", watched, "c")
    await serve(opened)
    await until(lambda: stage.calls().count("start c") >= 2)
    assert stage.calls()[3:8] == ["monitor b", "stop c", "stop b", "start b", "start c"]
    await until(lambda: opened.state is State.FAILED)
    assert opened.is_down and not {"monitor a", "monitor c"} & set(stage.calls())


@in_loop
async def test_service_is_not_blamed_while_the_volume_pauses(stage):
    stage.make("fail-monitor-a")
    stage.is_disturbed = True
    await serve(stage.open({"service": stage.entry("a"), "monitor": True}))
    await until(lambda: stage.calls().count("monitor a") >= 3)
    assert "stop a" not in stage.calls()


@pytest.mark.parametrize("trouble", ["fail-start-a", "fail-monitor-a"])
@in_loop
async def test_primary_repeats_a_failure_until_its_cause_has_gone(stage, monkeypatch, trouble):
    monkeypatch.setattr(runner, "REPEAT_PAUSES_S", (0.01, 0.04))
    stage.make(trouble)
    opened = stage.open({"service": stage.entry("a"), "monitor": True})
    opened.follow(Duty.RUN)
    await until(lambda: stage.calls().count("start a") >= 7)
    stage.mend(trouble)
    await until(lambda: stage.calls()[-3:] == ["monitor a"] * 3)
    assert (opened.state, opened.error, opened.is_down) == (State.RUNNING, None, False)


@in_loop
async def test_a_failed_start_is_repeated_without_its_pause_after_a_fork(stage, monkeypatch):
    stage.make("fail-start-a")
    opened = stage.open("a")
    with pytest.raises(ReplError):
        await serve(opened)
    monkeypatch.setattr(Group, "is_forked", lambda _group: True)
    await until(lambda: stage.calls().count("start a") >= 2)


@in_loop
async def test_secondary_repeats_a_failed_stop(stage, monkeypatch):
    monkeypatch.setattr(runner, "REPEAT_PAUSES_S", (0.01, 0.04))
    stage.make("fail-stop-a")
    opened = stage.open("a")
    await serve(opened)
    opened.follow(Duty.LEAVE)
    await until(lambda: stage.calls().count("stop a") >= 5)
    assert opened.error is not None
    stage.mend("fail-stop-a")
    await until(lambda: opened.state is State.STOPPED)


@in_loop
async def test_secondary_forgets_a_failed_start_and_starts_nothing(stage, monkeypatch):
    monkeypatch.setattr(runner, "FORGET_PAUSES_S", (0.01, 0.04))
    stage.make("fail-start-a")
    opened = stage.open("a")
    with pytest.raises(ReplError):
        await serve(opened)
    await asyncio.sleep(0.05)
    assert opened.is_down
    opened.follow(Duty.LEAVE)
    await until(lambda: opened.state is State.STOPPED)
    assert stage.calls() == ["start a", "stop a"]


@in_loop
async def test_pauses_double_up_to_their_limit_until_a_reset(monkeypatch):
    loop, pauses_s = asyncio.get_running_loop(), []
    backoff, call_later = Backoff(100, 300, print), loop.call_later
    monkeypatch.setattr(loop, "call_later", lambda s, f: pauses_s.append(s) or call_later(s, f))
    for end in (backoff.cancel, backoff.cancel, backoff.cancel, backoff.reset, backoff.cancel):
        backoff.start()
        backoff.start()
        end()
    assert pauses_s == [100, 200, 300, 300, 100]


def listed(stage, names):
    return [parse_service(stage.entry(name)) for name in names]


async def outcome_of(stage, opened, former, new):
    """Put a list on trial, and return the names of the list that is then in effect."""
    opened.try_out(listed(stage, new), listed(stage, former))
    opened.follow(Duty.RUN)
    with contextlib.suppress(ReplError):
        await opened.await_start()
    return "".join(each.settings.words[-1] for each in opened.services)


@pytest.fixture
def on_trial(stage, monkeypatch):
    """Return a stage whose service `x` does not start."""
    monkeypatch.setattr(Group, "way_back", lambda _group: "")
    stage.make("fail-start-x")
    return stage


@pytest.mark.parametrize(
    ("new", "result"),
    [
        ("abcx", "ab"),
        ("ax", "ab"),
        ("axc", "ab"),
        ("acxb", "ab"),
        ("acx", "acx"),
        ("acbx", "acbx"),
        ("bx", "bx"),
    ],
)
@in_loop
async def test_a_failed_list_stays_only_if_a_changed_program_has_run(on_trial, new, result):
    opened = on_trial.open("a", "b")
    await serve(opened)
    assert await outcome_of(on_trial, opened, "ab", new) == result


@pytest.mark.parametrize(("new", "result"), [("ax", "ax"), ("abx", "ab")])
@in_loop
async def test_a_later_primary_undoes_no_replacement(on_trial, new, result):
    opened = on_trial.open("a", "b")
    await leave(opened)
    assert await outcome_of(on_trial, opened, "ab", new) == result


@in_loop
async def test_a_list_that_has_run_here_keeps_an_earlier_one_away(on_trial):
    opened = on_trial.open("a", "c")
    await serve(opened)
    assert await outcome_of(on_trial, opened, "ab", "ax") == "ax"


@in_loop
async def test_a_later_primary_brings_no_dropped_program_back(on_trial):
    opened = on_trial.open("x", "b")
    await leave(opened)
    former = [parse_service({"service": on_trial.entry("x"), "stop_timeout_s": 9})]
    opened.try_out(listed(on_trial, "x"), [*former, *listed(on_trial, "b")])
    opened.follow(Duty.RUN)
    with contextlib.suppress(ReplError):
        await opened.await_start()
    assert opened.has_list(listed(on_trial, "x"))


@in_loop
async def test_a_second_change_does_not_undo_a_replacement_that_has_run(on_trial):
    opened = on_trial.open("a", "b")
    await serve(opened)
    await outcome_of(on_trial, opened, "ab", "ac")
    assert await outcome_of(on_trial, opened, "ab", "ax") == "ax"


@in_loop
async def test_a_former_primary_forgets_that_it_has_undone_a_list(on_trial):
    opened = on_trial.open("a", "b")
    await serve(opened)
    await outcome_of(on_trial, opened, "ab", "ax")
    await leave(opened)
    assert (opened.has_list(listed(on_trial, "ax")), opened.trial.outcome) == (True, False)


@pytest.mark.parametrize(
    ("state", "presence"),
    [("inactive", Presence.GONE), ("failed", Presence.GONE), ("deactivating", Presence.ALIVE)],
)
@in_loop
async def test_unit_is_gone_only_once_it_has_ended(stage, state, presence):
    (stage.folder / "properties").write_text(f"ActiveState={state}\n")
    (unit,) = stage.open("unit:app").services
    assert await unit.presence() is presence


@in_loop
async def test_command_that_has_left_no_process_is_not_known_to_be_gone(stage):
    opened = stage.open({"service": stage.entry("a"), "monitor": True})
    await serve(opened)
    stage.make("fail-monitor-a")
    assert await opened.services[0].presence() is Presence.UNKNOWN
