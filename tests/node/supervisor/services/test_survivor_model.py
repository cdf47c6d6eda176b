"""A real runner under random failures of its programs, cut-offs, crashes and changed lists."""

import asyncio
import contextlib
import random

import pytest

from repl.config.services import parse_service
from repl.messages.errors import ReplError
from repl.node.supervisor.services import local_device, runner
from repl.node.supervisor.services.group import Group
from repl.node.supervisor.services.kinds.service import Service
from repl.node.supervisor.services.runner import Runner
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.services.states import Duty, State, StopReason
from repl.node.supervisor.services.survivors import Presence, Survivors

MOUNT = "mount:/db"
PROGRAMS = ["unit:a", "unit:b"]
LISTS = [[MOUNT, *PROGRAMS], [MOUNT, *PROGRAMS], [{"service": MOUNT, "options": "sync"}, *PROGRAMS]]
#: Only a program whose processes can be seen is guarded once it has left the list.
SHORT_LISTS = [[MOUNT, "unit:a"], [MOUNT, "unit:b"]]
TROUBLES = ["start fails", "start is slow", "stop fails", "stop needs data", "stop lies", "hangs"]
TROUBLES += ["stop needs pid file"]
STEPS = ["trouble"] * 3 + ["repeat", "look", "serve", "leave", "hand_over", "hold", "retry"]
STEPS += ["lose_mount", "exit", "crash", "change", "start_by_hand"]
SEEDS = 1000
LENGTH = 20


class Mount(Service):
    def __init__(self, settings, site, world):
        super().__init__(settings, site)
        self.world = world

    async def check(self):
        pass

    async def start(self):
        self.world.is_mounted = True
        self.world.overwriters |= self.world.stale

    async def stop(self):
        world = self.world
        if world.is_mounted and world.alive and world.is_held_open and not self.must_force:
            raise self.failure("stop", "it is busy")
        world.unmount()
        world.is_barred = True
        if not self.is_outlived:
            await self.close()

    async def bar(self):
        self.world.is_barred = True

    async def close(self):
        self.world.is_barred = False
        self.world.is_unguarded |= self.world.has_seen_survivor

    async def why_lost(self):
        return "" if self.world.is_mounted else "it is gone"


class Program(Service):
    def __init__(self, settings, site, world):
        super().__init__(settings, site)
        self.world = world

    def has(self, trouble):
        return (self.name, trouble) in self.world.troubles

    async def check(self):
        pass

    async def start(self):
        if self.has("start fails"):
            raise self.failure("start", "it is broken")
        self.world.has_started_bare |= not self.world.is_mounted
        self.world.has_started_beside |= self.world.has_dropped_program
        # What leaves no trace cannot be guarded.
        is_slow = self.has("start is slow") and self.world.is_seen
        self.world.alive.add(self.name)
        if is_slow:
            raise self.failure("start", "it is slow")

    async def stop(self):
        world = self.world
        if self.has("stop fails") or (self.has("stop needs data") and not world.is_mounted):
            raise self.failure("stop", "it is stuck")
        lacks_pid_file = self.has("stop needs pid file") and not world.is_mounted
        lies = lacks_pid_file if self.has("stop needs pid file") else self.has("stop lies")
        if not (lies and world.is_seen):
            world.end(self.name)

    async def why_lost(self):
        return "it is dead" if self.has("hangs") or self.name not in self.world.alive else ""

    async def presence(self):
        if not self.world.is_seen:
            return Presence.UNKNOWN
        return Presence.ALIVE if self.name in self.world.alive else Presence.GONE

    async def is_left(self):
        if self.has("stop needs pid file") and not self.has_lost_data:
            return False  # it has no file open
        return await self.presence() is Presence.ALIVE


class ModelRunner(Runner):
    def __init__(self, world):
        self.world = world
        group = Group("a", None, None, None)
        super().__init__(world.start, world.site, group, lambda: None, self._is_never_disturbed)
        self._leftovers = world

    async def _is_never_disturbed(self, _since_s):
        return False

    def _make(self, settings):
        return (Mount if settings.kind == "mount" else Program)(settings, self._site, self.world)

    async def _watch(self):
        await asyncio.Event().wait()

    async def _cut_off(self):
        self.world.unmount()


class World:
    """One node. It also stands in for the runner's `Leftovers`."""

    def __init__(self, seed, folder):
        self.random = random.Random(seed)
        self.is_seen = self.random.random() < 0.5
        self.is_held_open = self.random.random() < 0.5
        self.site = Site("db", "a", folder / "s", 3, "", bool, bool, lambda *_, **__: None, folder)
        self.start = list(map(parse_service, LISTS[0]))
        self.is_mounted = self.has_started_bare = self.is_barred = self.is_unguarded = False
        self.has_started_beside = False
        self.troubles, self.alive, self.by_hand = set(), set(), set()
        #: The programs that have outlived a mount, and those of them that have got another.
        self.stale, self.overwriters = set(), set()
        self.left, self.directories, self.trace = [], set(), [seed]
        self.open(Duty.RUN)

    def load(self):
        return self.left

    def load_directories(self):
        return set(self.directories)

    def save(self, started, directories, _lingering):
        self.left, self.directories = list(started), set(directories)

    def open(self, duty):
        self.runner = ModelRunner(self)
        self.runner.open()
        self.runner.follow(duty)

    @property
    def has_seen_survivor(self):
        return self.is_seen and bool(self.stale - self.by_hand)

    @property
    def may_lose_data(self):
        return bool(self.overwriters) or self.has_started_bare or self.has_started_beside

    @property
    def has_dropped_program(self):
        """Whether a program of a former list runs, and its stop has failed."""
        dropped = {e.name for e in self.runner._in_doubt if e not in self.runner.services}
        return self.is_seen and bool(dropped & self.alive)

    def unmount(self):
        self.is_mounted = False
        self.stale |= self.alive

    def end(self, name):
        self.alive.discard(name)
        self.stale.discard(name)
        self.by_hand.discard(name)

    async def trouble(self):
        trouble = self.random.choice(PROGRAMS), self.random.choice(TROUBLES)
        self.troubles ^= {trouble}
        return trouble

    async def repeat(self):
        self.runner._repeat_stop()
        await self.settle()
        if self.runner._next_start.is_pending:
            self.runner._next_start.cancel()
            self.runner._repeat_start()

    async def look(self):
        await self.runner.look_for_losses()

    async def serve(self):
        self.runner.follow(Duty.RUN)

    async def leave(self):
        self.runner.follow(Duty.LEAVE)

    async def hand_over(self):
        with contextlib.suppress(ReplError):
            await self.runner.stop(StopReason.DEMOTION, force=self.runner.is_down)
            self.runner.follow(Duty.LEAVE)
        self.runner.release(StopReason.DEMOTION)

    async def hold(self):
        with contextlib.suppress(ReplError):
            await self.runner.stop(StopReason.OPERATOR)

    async def retry(self):
        """An operator ends the programs that a start has named, and no others."""
        for each in self.runner._survivors._told:
            self.end(each.name)
        self.runner.retry()

    async def lose_mount(self):
        self.unmount()

    async def exit(self):
        self.end(self.random.choice(PROGRAMS))

    async def start_by_hand(self):
        """Only a listed program whose processes can be seen is guarded."""
        name = self.random.choice(self.start[1:]).name
        if self.is_seen and not self.is_mounted and name not in self.alive:
            self.alive.add(name)
            self.by_hand.add(name)
            self.unmount()

    async def crash(self):
        for task in self.runner._tasks:
            task.cancel()
        self.open(self.runner.duty)

    async def change(self):
        entries = self.random.choice(LISTS + SHORT_LISTS * self.is_seen)
        self.start = list(map(parse_service, entries))
        for name in self.by_hand - {each.name for each in self.start}:
            self.end(name)  # it is no service any more, and never ran as one
        self.runner.change(self.start)
        return entries

    async def settle(self):
        with contextlib.suppress(ReplError):
            await self.runner.await_start()

    async def play(self):
        await self.settle()
        for step in self.random.choices(STEPS, k=LENGTH):
            self.trace.append(f"{step} {await getattr(self, step)() or ''}")
            await self.settle()
        return self

    async def recover(self):
        """Let each program exit, and wait without an operator. Only a stop keeps failing."""
        await self.play()
        self.troubles = {(name, "stop needs data") for name in PROGRAMS}
        self.runner.release(StopReason.OPERATOR)
        await self.leave()
        await self.settle()
        for name in PROGRAMS:
            self.end(name)
        for step in (self.serve, self.repeat):
            await step()
            await self.settle()
        return self.runner.state


@pytest.fixture(autouse=True)
def without_devices(monkeypatch):
    async def nothing(_site):
        pass

    monkeypatch.setattr(local_device, "thaw", nothing)
    monkeypatch.setattr(runner, "REPEAT_PAUSES_S", (600, 600))


def first_overwrite(folder):
    async def play(seed):
        return await World(seed, folder).play()

    worlds = (asyncio.run(play(seed)) for seed in range(SEEDS))
    return next((each.trace for each in worlds if each.may_lose_data), None)


def test_no_program_starts_without_its_mount_or_gets_another(tmp_path):
    assert first_overwrite(tmp_path) is None


def test_the_mount_point_stays_barred_while_a_survivor_is_seen(tmp_path):
    async def play(seed):
        return await World(seed, tmp_path).play()

    worlds = (asyncio.run(play(seed)) for seed in range(SEEDS))
    assert next((each.trace for each in worlds if each.is_unguarded), None) is None


async def change_beside_stuck_program(folder):
    world = World(0, folder)
    world.is_seen = True
    await world.settle()
    world.troubles = {("unit:b", "stop fails")}
    world.runner.change(list(map(parse_service, [MOUNT, "unit:a", "unit:c"])))
    await world.settle()
    return world


def test_changed_list_leaves_the_earlier_entries_running_and_starts_no_successor(tmp_path):
    world = asyncio.run(change_beside_stuck_program(tmp_path))
    assert (world.is_mounted, world.alive) == (True, {"unit:a", "unit:b"})


def test_changed_list_starts_once_the_program_has_ended_although_its_stop_still_fails(tmp_path):
    async def alive():
        world = await change_beside_stuck_program(tmp_path)
        world.end("unit:b")
        await world.repeat()
        await world.settle()
        return world.alive, world.runner._in_doubt

    assert asyncio.run(alive()) == ({"unit:a", "unit:c"}, [])


def test_successor_does_not_start_beside_a_program_that_was_given_up(tmp_path):
    async def alive():
        world = World(0, tmp_path)
        world.is_seen = world.is_held_open = True
        await world.settle()
        world.troubles = {("unit:b", "stop fails"), ("unit:b", "hangs")}
        for _ in range(runner.RESTARTS_MAX + 1):
            await world.look()
            await world.settle()
        world.runner.change(list(map(parse_service, [MOUNT, "unit:a", "unit:c"])))
        await world.settle()
        return world.alive

    assert "unit:c" not in asyncio.run(alive())


def test_restart_of_a_later_entry_ends_although_a_dropped_one_has_not_stopped(tmp_path):
    async def is_stop_due():
        world = World(0, tmp_path)
        world.is_seen = False
        await world.settle()
        world.troubles = {("unit:a", "stop fails")}
        world.runner.change(list(map(parse_service, [MOUNT, "unit:b", "unit:c"])))
        await world.settle()
        world.runner.change(list(map(parse_service, [MOUNT, "unit:b"])))
        world.runner._tasks[0].cancel()  # it would spin, and never yield to a time limit
        await world.runner._stop_all()
        return world.runner.is_changing

    assert not asyncio.run(is_stop_due())


def test_a_hung_program_is_stopped_before_its_restart_although_another_stop_has_failed(tmp_path):
    async def is_old_one_left():
        world = World(0, tmp_path)
        world.is_seen = False
        await world.settle()
        world.troubles = {("unit:b", "stop fails"), ("unit:a", "hangs")}
        world.runner.change(list(map(parse_service, [MOUNT, "unit:a"])))
        await world.settle()
        world.by_hand.add("unit:a")  # only its end clears this
        await world.look()
        await world.settle()
        assert "unit:a" in world.alive
        return bool(world.by_hand)

    assert not asyncio.run(is_old_one_left())


def test_record_keeps_a_dropped_directory_of_a_survivor_through_a_restart(tmp_path):
    async def directories():
        world = World(0, tmp_path)
        await world.settle()
        world.troubles = {("unit:a", "stop fails")}
        await world.leave()
        await world.settle()
        world.start = world.start[1:]
        for step in (world.crash, world.serve):
            await step()
            await world.settle()
        return world.directories

    assert asyncio.run(directories()) == {"/db"}


def test_record_frees_a_mount_that_is_dropped_behind_adopted_programs(tmp_path):
    async def directories():
        world = World(0, tmp_path)
        world.start.append(parse_service("mount:/wal"))
        world.runner.change(world.start)
        await world.settle()
        await world.crash()
        await world.settle()
        world.is_held_open = False
        world.runner.change(world.start[:-1])
        await world.settle()
        return world.directories

    assert asyncio.run(directories()) == {"/db"}


def test_the_model_finds_a_forgotten_program(tmp_path, monkeypatch):
    monkeypatch.setattr(Survivors, "abandon", lambda self, entry, _: self.note_end(entry))
    assert first_overwrite(tmp_path)


def test_the_model_finds_trust_in_a_stop_without_data(tmp_path, monkeypatch):
    async def never(_runner, _service):
        return False

    monkeypatch.setattr(Runner, "_has_lost_data", never)
    assert first_overwrite(tmp_path)


def test_the_model_finds_a_start_without_the_mount(tmp_path, monkeypatch):
    async def always(_runner, _earlier):
        return True

    monkeypatch.setattr(Runner, "_is_data_there", always)
    assert first_overwrite(tmp_path)


def test_the_model_finds_a_start_beside_a_dropped_program(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "of_former_list", lambda *_: [])
    assert first_overwrite(tmp_path)


def test_the_model_finds_an_adopted_stray(tmp_path, monkeypatch):
    async def nothing(_runner):
        pass

    monkeypatch.setattr(Runner, "_stop_strays", nothing)
    assert first_overwrite(tmp_path)


def test_search_for_strays_leaves_the_mount_point_barred_to_a_survivor(tmp_path):
    async def is_barred():
        world = World(0, tmp_path)
        await world.settle()
        world.troubles = {("unit:a", "stop fails")}
        for step in (world.leave, world.serve):
            await step()
            await world.settle()
        return world.is_barred

    assert asyncio.run(is_barred())


def test_programs_that_are_seen_to_be_gone_need_no_operator(tmp_path):
    async def recover(seed):
        world = World(seed, tmp_path)
        world.is_seen = True
        assert await world.recover() is State.RUNNING, world.trace

    for seed in range(SEEDS // 4):
        asyncio.run(recover(seed))
