"""The shipped backups, prunes, checks and standbys keep their promises on an imperfect store."""

import random
import secrets
from collections import Counter

import pytest

from repl.backup.history import activations, lines
from repl.backup.store.store import Store
from repl.backup.taking import schedule
from repl.backup.upkeep import check, prune, retention
from repl.config.retention import KeepHistory, Uptime, advanced
from tests.backup.model.sites import Site
from tests.backup.model.world import World


def play(seed, monkeypatch, steps=World.play):
    dice = random.Random(f"ids {seed}")
    monkeypatch.setattr(secrets, "token_bytes", dice.randbytes)
    monkeypatch.setattr(prune, "UNLISTED_CHUNKS", 2)
    world = World(seed)
    try:
        steps(world)
    except AssertionError as error:
        error.add_note(f"seed {seed}")
        raise
    return world.seen


@pytest.mark.parametrize(
    "seeds", [range(20), pytest.param(range(20, 400), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_what_is_proven_restores_and_nothing_is_deleted_against_its_retention(seeds, monkeypatch):
    seen = sum((play(seed, monkeypatch) for seed in seeds), Counter())
    wanted = "proven expired damaged succeeded killed STORE_FULL BACKUP_FOREIGN LINES_COMPETE"
    assert {*wanted.split(), "STANDBY_OTHER_LINE", "waiting"} <= seen.keys()


def _by_name(backups):
    backups = sorted(backups, key=lambda each: each.id, reverse=True)
    return [[b for b in backups if b.volume == name] for name in {b.volume for b in backups}]


FAULTS = {
    "a prune reads no manifest": (prune._Needed, "add_backups", lambda *_: None),
    "retention counts by name": (lines, "by_line", _by_name),
    "no mark is read": (activations, "since", lambda *_: {}),
    "nothing is read back": (check._Check, "_problem", lambda *_: ""),
    "a chunk is reused unread": (Store, "holds", lambda self, key, _: self.backend.has(key)),
    "the newest line wins": (lines, "contenders", lambda heads: heads[:1]),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_the_checkers_notice_a_rule_that_is_taken_out(fault, monkeypatch):
    monkeypatch.setattr(*FAULTS[fault])
    with pytest.raises(AssertionError):
        all(play(seed, monkeypatch) for seed in range(600))


@pytest.mark.slow
def test_a_standby_follows_its_line_through_wrong_clocks_and_deletions(monkeypatch):
    seen = sum((play(seed, monkeypatch, World.play_standby) for seed in range(20)), Counter())
    assert seen["_update"]


@pytest.mark.slow
def test_the_checkers_notice_a_standby_that_orders_by_id(monkeypatch):
    monkeypatch.setattr(lines, "is_later", lambda backup, held, _: backup.id > held)
    with pytest.raises(AssertionError, match="a standby has stopped"):
        all(play(seed, monkeypatch, World.play_standby) for seed in range(20))


def _one_day_for_all(history, keep, uptime, also, every_s):
    """Let a second change end with the first one's day."""
    found = advanced(history, keep, uptime, also, every_s)
    return KeepHistory(found.keep, found.earlier[:1], every_s)


def _without_the_node(history, keep, uptime, _also, every_s):
    return advanced(history, keep, uptime, (), every_s)


def _time_of_day(site):
    return Uptime("any", site.clock(), site.clock())


def _trusting_a_lost_history(store, key, load=retention.load):
    return load(store, key) if store.note(key) else KeepHistory({"last": 1}, [])


RULE_FAULTS = {
    "a weaker keep acts at once": (
        schedule,
        "advanced",
        lambda _, keep, *__: KeepHistory(keep, []),
    ),
    "two changes share a day": (schedule, "advanced", _one_day_for_all),
    "only the store knows earlier rules": (schedule, "advanced", _without_the_node),
    "the day follows the time of day": (Site, "uptime", _time_of_day),
    "a lost history means no change": (retention, "load", _trusting_a_lost_history),
    "the history is not stored": (retention, "save", lambda *_: None),
}


@pytest.mark.parametrize(
    "seeds", [range(5), pytest.param(range(5, 200), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_a_schedule_keeps_for_a_day_what_an_earlier_rule_kept(seeds, monkeypatch):
    seen = sum((play(seed, monkeypatch, World.play_rules) for seed in seeds), Counter())
    assert seen["waiting"] and seen["expired"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", RULE_FAULTS)
def test_the_checkers_notice_a_day_that_is_too_short_or_never_ends(fault, monkeypatch):
    monkeypatch.setattr(*RULE_FAULTS[fault])
    with pytest.raises(AssertionError):
        all(play(seed, monkeypatch, World.play_rules) for seed in range(100))
