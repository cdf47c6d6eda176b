"""The torture run itself: two rounds of it always, and more in `make test-all`.

`make torture DURATION=2h` goes on for as long as one likes.
"""

from __future__ import annotations

import itertools
import math
import shutil
import time
from pathlib import Path

import pytest

from tests.e2e.snapshots import steps
from tests.support.daemon import DeadlineMissed, Node, wait_for
from tests.support.ledger import LedgerViolated
from tests.support.pair import is_in_sync
from tests.torture import cluster, demand
from tests.torture.faults import FAULTS, freeze_state
from tests.torture.plan import (
    LASTING,
    Kind,
    Load,
    Order,
    RoundPlan,
    Strike,
    Verb,
    may_last_at_primary,
    plan_round,
)
from tests.torture.rollback import Rollback
from tests.torture.rules import TortureFailed
from tests.torture.run import WARM_UP_WRITES, Tally, main, play_round, possible_kinds, torture
from tests.torture.scene import Mend, Scene, can_sicken

LOAD = Load(16, 4, flush_every=20, fua_every=7, zero_every=0, overlapping=False)

needs_hardware = pytest.mark.skipif(not can_sicken(), reason="needs root, FUSE, loop and netns")


def calm_round(*strikes: Strike) -> RoundPlan:
    return RoundPlan(1, (LOAD,), strikes, preferred=0)


@pytest.mark.covers("drbd/stress-connect-and-2pc", "field/stuck-resync")
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "rounds", [range(2, 4), pytest.param(range(4, 12), marks=pytest.mark.slow)]
)
def test_some_rounds_of_torture_keep_every_promise(tmp_path: Path, rounds: range) -> None:
    tally = torture(1, rounds, float("inf"), tmp_path)
    assert tally.rounds == len(rounds)
    assert tally.acknowledged > 100 * len(rounds)
    assert tally.struck.total() >= len(rounds)
    assert tally.snapshots["taken"] >= len(rounds) and tally.snapshots["of them not full"]
    assert tally.backups["restored"] >= 2
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_torture_without_a_last_round_ends_when_its_time_is_over(tmp_path: Path) -> None:
    tally = torture(60, itertools.count(1), time.monotonic() + 10, tmp_path)
    assert tally.rounds >= 1


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_rounds_with_the_engine_need_no_operator(tmp_path: Path) -> None:
    rounds = range(1, 4)

    def has_both_faults(seed: int) -> bool:
        plans = (plan_round(seed, number, possible_kinds("etcd", False)) for number in rounds)
        kinds = {strike.kind for plan in plans for strike in plan.strikes}
        return {Kind.TAKE_OVER, Kind.WIPE_VOTERS} <= kinds

    # Each new kind of fault changes what a seed draws.
    seed = next(filter(has_both_faults, range(1000)))
    tally = torture(seed, rounds, float("inf"), tmp_path, "etcd")
    assert tally.rounds == 3 and tally.struck[Kind.TAKE_OVER] and tally.struck[Kind.WIPE_VOTERS]


@pytest.mark.slow
@pytest.mark.timeout(900)
@needs_hardware
@pytest.mark.parametrize("engine", ["etcd", "manual"])
def test_service_returns_beside_each_lasting_sickness(engine: str) -> None:
    tally = Tally()
    with Scene.make(1, engine, sicken=True) as scene:
        for kind in (kind for kind in Kind if kind in LASTING):
            at_primary = may_last_at_primary(kind, has_operator=engine == "manual")
            play_round(scene, calm_round(Strike(kind, at_primary, 0.0, math.inf)), tally)
    assert set(tally.struck) == LASTING and not tally.waived


@pytest.mark.slow
@pytest.mark.timeout(900)
@needs_hardware
def test_sickness_waits_for_a_secondary_that_fell_behind_in_the_warm_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise it strikes the only good replica, and the other node cannot serve."""
    tally = Tally()
    with Scene.make(1, "etcd", sicken=True) as scene:
        create = scene.snapshots.create

        def create_and_fall_behind(node: Node) -> bool:
            is_taken = create(node)
            scene.wire.part()
            wait_for(lambda: not is_in_sync(node.volume()), what="the secondary is lost")
            scene.clients[0].wait_acknowledged(WARM_UP_WRITES)
            scene.wire.heal()
            return is_taken

        def look_and_freeze(scene: Scene, node: Node) -> Mend | None:
            assert is_in_sync(node.volume()), "the only good replica is struck"
            return freeze_state(scene, node)

        monkeypatch.setattr(scene.snapshots, "create", create_and_fall_behind)
        monkeypatch.setitem(FAULTS, Kind.FREEZE_STATE, look_and_freeze)
        play_round(scene, calm_round(Strike(Kind.FREEZE_STATE, True, 0.0, math.inf)), tally)
    assert tally.struck[Kind.FREEZE_STATE] and not tally.waived


@pytest.mark.slow
@needs_hardware
def test_round_fails_if_no_client_reaches_the_floating_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(demand, "SERVICE_DEADLINE_S", 1.0)
    with Scene.make(1, sicken=True) as scene:
        for hardware in scene.hardware.values():
            hardware.unplug()
        with pytest.raises(TortureFailed, match="no node served"):
            demand.demand_service(scene, calm_round(), None)
        scene.stop_clients()


def test_judge_finds_a_spoilt_block_and_a_bug_in_a_log() -> None:
    """The same bytes are spoilt in both copies, so that nothing but the book can know."""
    with Scene.make(1) as scene:
        play_round(scene, calm_round(), Tally())
        with scene.secondary.log_path.open("a") as log:
            log.write("Traceback (most recent call last):\n")
        with pytest.raises(TortureFailed, match=r"beta's log shows a bug"):
            scene.judge()
        block = max(scene.ledger.blocks_written_since(0))
        for node in scene.pair.nodes:
            with node.backing().open("r+b") as image:
                image.seek(block * scene.ledger.block_bytes)
                image.write(b"spoilt")
        with pytest.raises(LedgerViolated, match=f"block {block}: .*foreign bytes"):
            scene.judge()


def write_first_block(scene: Scene) -> None:
    version = scene.ledger.begin(0)
    with steps.connected(scene.primary) as handle:
        handle.pwrite(scene.ledger.payload(version), 0)
    scene.ledger.acknowledge(version)


@pytest.mark.slow
def test_judge_finds_each_broken_promise_of_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    with Scene.make(1) as scene:
        snapshots, node = scene.snapshots, scene.primary

        def assert_found(words: str) -> None:
            with pytest.raises((TortureFailed, LedgerViolated), match=words):
                snapshots.judge()

        def take_again(name: str) -> None:
            steps.delete(node, name)
            write_first_block(scene)
            steps.create(node, name)

        for _ in range(2):
            write_first_block(scene)
            assert snapshots.create(node)
        snapshots.judge()
        with monkeypatch.context() as patch:
            patch.setattr(steps, "marked", lambda *_: [])
            assert_found(r"lacks blocks \[0\]")

        assert snapshots.create(node)
        take_again("s3")
        assert_found("snapshot s3 on alpha .* 1 blocks are wrong")
        snapshots.delete(node, "s3")
        steps.create(node, "s3")
        assert_found("s3 .*back")
        snapshots.delete(node, "s3")
        take_again("s2")
        assert_found(r"s2 on alpha differs in blocks \[0\]")
        steps.delete(node, "s2")
        assert_found("s2 .*gone")

        scene.secondary.stop()
        shutil.rmtree(scene.secondary.state_dir / "snapshots")
        scene.become_well(node)
        assert_found("beta has lost a snapshot unprovoked")


@pytest.mark.slow
def test_judge_finds_a_rollback_that_leaves_other_data() -> None:
    with Scene.make(1) as scene:
        assert scene.snapshots.create(scene.primary)
        scene.snapshots.judge()
        write_first_block(scene)
        rollback = Rollback(scene, Order(Verb.ROLLBACK, at_primary=True, at_s=0.0))
        steps.delete(scene.primary, "s1")
        steps.write(scene.primary, (scene.ledger.block_bytes, 16))
        steps.create(scene.primary, "s1")
        rollback.begin()
        with pytest.raises(TortureFailed, match="after the rollback"):
            rollback.judge(scene.primary)


def test_a_failed_round_says_how_to_repeat_it_and_keeps_the_evidence(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    strike = Strike(Kind.CUT, at_primary=True, at_s=0.0, lasts_s=0.1)

    def fail(scene: Scene) -> None:
        raise DeadlineMissed("not within 0 s")

    monkeypatch.setattr("tests.torture.run.plan_round", lambda *_: calm_round(strike))
    monkeypatch.setattr(Scene, "judge", fail)
    with pytest.raises(DeadlineMissed):
        main(["--seed", "5", "--rounds", "1", "--keep", str(tmp_path), "--no-sickness"])
    said = capsys.readouterr().out
    assert "python -m tests.torture --seed 5 --no-sickness --first-round 1 --rounds 1" in said
    assert strike.kind.value in said
    kept = tmp_path / "seed-5-round-1"
    for name in ("alpha", "beta"):
        assert (kept / name / "repld.log").stat().st_size > 0
        assert list((kept / name).rglob("r0.img"))
        assert any(path.is_file() for path in (kept / name / "state").rglob("*"))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_cluster_of_four_comes_to_rest_after_orders_among_faults() -> None:
    assert cluster.torture(1, range(1, 4), math.inf).startswith("3 rounds")
