"""The deliberate bugs in the corrupting-disk rule."""

from __future__ import annotations

from tests.sim.mutants.mutant import Mutant, mutant
from tests.sim.violation import Rule

_DUE = "Corruption.is_switch_due"

MUTANTS: tuple[Mutant, ...] = (
    mutant(
        "stay-on-a-corrupting-disk",
        "Corruption._on_healed",
        "len(times_s) == HEALED_BLOCKS_MAX",
        "len(times_s) > HEALED_BLOCKS_MAX",
        Rule.LIVENESS,
        script="corruption-moves-the-primary-once",
    ),
    mutant(
        "leave-a-corrupting-disk-twice",
        _DUE,
        " or self._has_left",
        "",
        Rule.FITNESS,
        script="corruption-moves-the-primary-once",
    ),
    mutant(
        "leave-one-corrupting-disk-for-another",
        _DUE,
        " and theirs.corrupts_data is False",
        "",
        Rule.FITNESS,
        script="corruption-on-both-nodes",
    ),
    mutant(
        "withdraw-from-a-corrupting-disk",
        _DUE,
        "state.disk_trouble or volume.full",
        "False",
        Rule.FITNESS,
        script="corruption-on-a-full-disk",
    ),
    mutant(
        "leave-a-corrupting-disk-under-pacemaker",
        _DUE,
        " or volume.arbiter_id == PACEMAKER",
        "",
        Rule.FITNESS,
        script="corruption-under-pacemaker",
    ),
    mutant(
        "prefer-a-corrupting-disk",
        "AutomaticFailover._turn_s",
        "theirs == {not corrupts_data}",
        "False",
        Rule.LIVENESS,
        script="corruption-outweighs-prefer",
    ),
)
