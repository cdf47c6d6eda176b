"""What a seed means: for each round the load, the faults, their moments and how long they last.

Pure: the same seed and round number give the same plan. Processes on a real machine do not repeat
to the microsecond, so a plan that failed may need several runs to fail again.
"""

from __future__ import annotations

import enum
import math
import random
from dataclasses import dataclass

#: A fault lasts between these, drawn evenly on a logarithmic scale: shorter and longer than every
#: timeout of the torture's nodes.
LASTS_MIN_S, LASTS_MAX_S = 0.05, 6.0
#: The faults of one round begin within this time.
SPREAD_S = 3.0
STRIKES_MAX = 3
#: The share of the rounds in which one node stays sick until service has been demanded.
LASTING_SHARE = 0.4
#: The share of the other rounds in which the faults meet a rollback.
ROLLBACK_SHARE = 0.4
#: A command that is aimed at a fault precedes it by a time between these, on a logarithmic scale.
LEAD_MIN_S, LEAD_MAX_S = 0.005, 0.5
#: The share of the rounds without a rollback in which backups run, and of the commands killed.
BACKUP_SHARE, KILLED_SHARE = 0.6, 0.35
#: A backup begins at most this long before a fault. Its process needs a part of that to start.
BACKUP_LEAD_MAX_S = 1.5
#: The most blocks that are damaged silently in a round.
ROTTEN_MAX = 12


class Kind(enum.Enum):
    """A fault, or something that an operator does at a bad moment."""

    KILL_WORKER = "kill -9 of the worker"
    KILL_DAEMON = "kill -9 of the supervisor"
    KILL_NODE = "kill -9 of all processes"
    KILL_BOTH = "kill -9 of both nodes"
    STOP_NODE = "clean stop"
    STOP_BOTH = "clean stop of both nodes"
    FREEZE_WORKER = "SIGSTOP of the worker"
    FREEZE_DAEMON = "SIGSTOP of the supervisor"
    FREEZE_NODE = "SIGSTOP of all processes"
    CUT = "link cut once"
    PART = "link down"
    DISCONNECT = "replctl disconnect"
    FILL_DISK = "full disk"
    SWITCH = "roles switched"
    FAIL_OVER = "primary killed, the other promoted"
    KILL_MACHINE = "kill -9 of a node and its voter"
    TAKE_OVER = "primary and its voter killed until the other serves"
    KILL_VOTER = "kill -9 of a voter"
    KILL_VOTERS = "kill -9 of all voters"
    FREEZE_VOTER = "SIGSTOP of a voter"
    FREEZE_VOTERS = "SIGSTOP of all voters"
    WIPE_VOTERS = "etcd wiped"
    ROLL_BACK = "secondary killed, and its backing put back to an older state"
    BLANK = "secondary killed, and its backing blanked"
    HANG_DISK = "hung disk"
    SLOW_DISK = "slow disk"
    FREEZE_STATE = "frozen filesystem under state_dir"
    FILL_STATE = "full filesystem under state_dir"
    LOSE_CARRIER = "no carrier for the floating address"
    CLONE = "a clone runs at another address"


#: How often each is drawn.
WEIGHTS = {
    Kind.KILL_WORKER: 4,
    Kind.KILL_DAEMON: 2,
    Kind.KILL_NODE: 4,
    Kind.KILL_BOTH: 2,
    Kind.STOP_NODE: 3,
    Kind.STOP_BOTH: 1,
    Kind.FREEZE_WORKER: 2,
    Kind.FREEZE_DAEMON: 1,
    Kind.FREEZE_NODE: 3,
    Kind.CUT: 3,
    Kind.PART: 4,
    Kind.DISCONNECT: 1,
    Kind.FILL_DISK: 2,
    Kind.SWITCH: 3,
    Kind.FAIL_OVER: 3,
    Kind.KILL_MACHINE: 4,
    Kind.TAKE_OVER: 4,
    Kind.KILL_VOTER: 2,
    Kind.KILL_VOTERS: 3,
    Kind.FREEZE_VOTER: 2,
    Kind.FREEZE_VOTERS: 3,
    Kind.WIPE_VOTERS: 2,
    Kind.ROLL_BACK: 2,
    Kind.BLANK: 1,
    Kind.HANG_DISK: 3,
    Kind.SLOW_DISK: 2,
    Kind.FREEZE_STATE: 2,
    Kind.FILL_STATE: 1,
    Kind.LOSE_CARRIER: 2,
    Kind.CLONE: 3,
}
#: These need a pair in sync, since an operator vouches in them, a takeover must follow, or a
#: replica is lost or copied: first in a round or not at all.
ONLY_FIRST = frozenset({Kind.FAIL_OVER, Kind.TAKE_OVER, Kind.ROLL_BACK, Kind.BLANK, Kind.CLONE})
#: These need the nodes' `Hardware`.
SICKNESSES = frozenset(
    {Kind.HANG_DISK, Kind.SLOW_DISK, Kind.FREEZE_STATE, Kind.FILL_STATE, Kind.LOSE_CARRIER}
)
#: These may outlast the other faults of their round.
LASTING = SICKNESSES | {Kind.FILL_DISK, Kind.FREEZE_DAEMON}
#: These cost no node its place in the in-sync set, or its right to claim.
HARMLESS = frozenset({Kind.KILL_VOTER, Kind.KILL_VOTERS, Kind.FREEZE_VOTER, Kind.FREEZE_VOTERS})
#: These make no worker crash, which would drop digests.
KEEP_DIGESTS = HARMLESS | {
    *(Kind.CUT, Kind.PART, Kind.DISCONNECT, Kind.SWITCH, Kind.STOP_NODE, Kind.STOP_BOTH),
}
_BY_AN_OPERATOR = frozenset({Kind.DISCONNECT, Kind.SWITCH, Kind.FAIL_OVER})
_WITH_VOTERS = frozenset(
    {
        *(Kind.KILL_MACHINE, Kind.TAKE_OVER, Kind.WIPE_VOTERS),
        *(Kind.KILL_VOTER, Kind.KILL_VOTERS, Kind.FREEZE_VOTER, Kind.FREEZE_VOTERS),
    }
)
#: The faults for each `[failover] engine`. With etcd there is no operator.
KINDS = {"manual": frozenset(Kind) - _WITH_VOTERS, "etcd": frozenset(Kind) - _BY_AN_OPERATOR}


@dataclass(frozen=True, slots=True)
class Strike:
    """One fault: when it begins, counted from the round's begin, and how long it lasts."""

    kind: Kind
    at_primary: bool
    at_s: float
    #: Infinite for a sickness that lasts until service has been demanded.
    lasts_s: float

    def __str__(self) -> str:
        where = "primary" if self.at_primary else "secondary"
        length = "lasting" if math.isinf(self.lasts_s) else f"for {self.lasts_s:.2f} s"
        return f"{self.at_s:.2f} s: {self.kind.value} ({where}) {length}"


class Verb(enum.Enum):
    """A command of `replctl snapshot`."""

    CREATE = "create"
    DELETE = "delete"
    ROLLBACK = "rollback"


@dataclass(frozen=True, slots=True)
class Order:
    """One command about snapshots, on the clock of the faults. `at_s` can be negative."""

    verb: Verb
    at_primary: bool
    at_s: float
    #: Which snapshot it is about: 0 is the oldest, and just under 1 the newest.
    share: float = 0.0
    #: For a rollback: the first fault waits until the volume begins to change, and not for `at_s`.
    awaits_start: bool = False

    def __str__(self) -> str:
        where = "primary" if self.at_primary else "secondary"
        when = "first" if self.awaits_start else f"{self.at_s:.2f} s"
        return f"{when}: snapshot {self.verb.value} ({where})"

    @property
    def is_restore(self) -> bool:
        """Whether a rollback is played as the restore of a backup. That holds for half of them."""
        return int(self.share * 1000) % 2 == 1


@dataclass(frozen=True, slots=True)
class Job:
    """One `replctl backup create` or `prune`, on the clock of the faults."""

    is_prune: bool
    at_primary: bool
    at_s: float
    #: Counted from the first write to the store after its start. None if it is not killed.
    killed_after_s: float | None = None

    def __str__(self) -> str:
        where = "primary" if self.at_primary else "secondary"
        what = "prune" if self.is_prune else f"create ({where})"
        end = f", killed after {self.killed_after_s:.3f} s" if self.killed_after_s else ""
        return f"{self.at_s:.2f} s: backup {what}{end}"


@dataclass(frozen=True, slots=True)
class Load:
    """The shape of what one client sends; the fields are those of `LedgerClient`."""

    depth: int
    run_blocks: int
    flush_every: int
    fua_every: int
    zero_every: int
    overlapping: bool


@dataclass(frozen=True, slots=True)
class RoundPlan:
    """One round. `preferred` is the node (0: alpha, 1: beta) that an operator promotes if nobody is
    primary at its end."""

    number: int
    loads: tuple[Load, ...]
    strikes: tuple[Strike, ...]
    preferred: int
    #: Either one rollback, or any number of the other commands.
    orders: tuple[Order, ...] = ()
    #: Never beside a rollback.
    jobs: tuple[Job, ...] = ()
    #: So many blocks are damaged before the faults. Never beside a rollback or a backup.
    rotten: int = 0

    @property
    def steps(self) -> list[str]:
        """All that happens in the round, in words."""
        rot = [f"first: {self.rotten} blocks damaged"] if self.rotten else []
        return [*rot, *map(str, (*self.strikes, *self.orders, *self.jobs))]


def plan_round(seed: int, number: int, kinds: frozenset[Kind] = KINDS["manual"]) -> RoundPlan:
    """Return the plan of a round; `kinds` are the faults that this machine can make."""
    # A string seeds the same on every Python version and platform.
    chance = random.Random(f"{seed}/{number}")
    drawn = [kind for kind in Kind if kind in kinds]
    weights = [WEIGHTS[kind] for kind in drawn]
    strikes: list[Strike] = []
    for place in range(chance.randint(1, STRIKES_MAX)):
        kind = chance.choices(drawn, weights)[0]
        if place > 0 and kind in ONLY_FIRST:
            continue
        at_s = 0.0 if place == 0 else chance.uniform(0.0, SPREAD_S)
        lasts_s = LASTS_MIN_S * (LASTS_MAX_S / LASTS_MIN_S) ** chance.random()
        strikes.append(Strike(kind, chance.random() < 0.6, at_s, lasts_s))
    loads = tuple(_plan_load(chance) for _ in range(chance.randint(1, 2)))
    preferred = chance.randint(0, 1)
    if kinds >= LASTING and chance.random() < LASTING_SHARE:
        others = [strike for strike in strikes[1:] if chance.random() < 0.7]
        strikes = [_plan_lasting(chance, has_operator=Kind.SWITCH in kinds), *others]
    ordered = tuple(sorted(strikes, key=lambda strike: strike.at_s))
    orders = _plan_orders(chance, ordered)
    has_jobs = orders[0].verb is not Verb.ROLLBACK and chance.random() < BACKUP_SHARE
    jobs = _plan_jobs(chance, ordered) if has_jobs else ()
    # Each damaged block must keep a good replica.
    may_rot = orders[0].verb is not Verb.ROLLBACK and ordered[0].kind not in (
        Kind.ROLL_BACK,
        Kind.BLANK,
    )
    rotten = chance.randint(1, ROTTEN_MAX) if may_rot and not jobs else 0
    return RoundPlan(number, loads, ordered, preferred, orders, jobs, rotten)


def _plan_jobs(chance: random.Random, strikes: tuple[Strike, ...]) -> tuple[Job, ...]:
    def job(at_s: float, *, is_prune: bool) -> Job:
        # A prune is over much sooner than a backup.
        after_s = 0.001 * (50 if is_prune else 2000) ** chance.random()
        is_killed = chance.random() < KILLED_SHARE
        return Job(is_prune, chance.random() < 0.5, at_s, after_s if is_killed else None)

    times_s = [
        chance.choice(strikes).at_s - chance.uniform(0.0, BACKUP_LEAD_MAX_S)
        for _ in range(chance.randint(1, 2))
    ]
    jobs = [job(at_s, is_prune=False) for at_s in times_s]
    if chance.random() < 0.6:
        jobs.append(job(times_s[0] + chance.uniform(0.0, BACKUP_LEAD_MAX_S), is_prune=True))
    return tuple(sorted(jobs, key=lambda each: each.at_s))


def _plan_orders(chance: random.Random, strikes: tuple[Strike, ...]) -> tuple[Order, ...]:
    def order(verb: Verb, at_s: float, *, awaits_start: bool = False) -> Order:
        lead_s = LEAD_MIN_S * (LEAD_MAX_S / LEAD_MIN_S) ** chance.random()
        return Order(verb, chance.random() < 0.7, at_s - lead_s, chance.random(), awaits_start)

    if not math.isinf(strikes[0].lasts_s) and chance.random() < ROLLBACK_SHARE:
        return (order(Verb.ROLLBACK, 0.0, awaits_start=chance.random() < 0.7),)
    # One command meets the begin of each fault, and one more comes at any time.
    times_s = [*(strike.at_s for strike in strikes), chance.uniform(0.0, SPREAD_S)]
    orders = [order(Verb.CREATE if chance.random() < 0.65 else Verb.DELETE, at) for at in times_s]
    return tuple(sorted(orders, key=lambda each: each.at_s))


def _plan_lasting(chance: random.Random, *, has_operator: bool) -> Strike:
    kind = chance.choice([kind for kind in Kind if kind in LASTING])
    at_primary = may_last_at_primary(kind, has_operator=has_operator) and chance.random() < 0.7
    return Strike(kind, at_primary, 0.0, math.inf)


def may_last_at_primary(kind: Kind, *, has_operator: bool) -> bool:
    """A primary that is merely slow keeps the volume. No command reaches a stopped supervisor."""
    return kind is not Kind.SLOW_DISK and not (kind is Kind.FREEZE_DAEMON and has_operator)


def _plan_load(chance: random.Random) -> Load:
    return Load(
        depth=chance.choice((1, 4, 16, 32, 64)),
        run_blocks=chance.choice((1, 4, 16, 64)),
        flush_every=chance.choice((0, 5, 60)),
        fua_every=chance.choice((0, 0, 7)),
        zero_every=chance.choice((0, 200, 20)),
        overlapping=chance.random() < 0.3,
    )
