"""The next step of `replctl volume restart`, from what each node reports of its replica.

No node stores how far the restart is. The caller repeats a `Course`, which tells a restarted
replica from the others. A step is taken only while every replica reports that all are in sync, and
only a spare replica stops: the follower of three, or the secondary of a pair.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, replace

from repl.messages.steps import NO_ADVICE, Advice


class Role(enum.Enum):
    PRIMARY = "primary"
    SECONDARY = "secondary"
    FOLLOWER = "follower"


class Condition(enum.Enum):
    """Whether a replica allows a step. Of several replicas, the earliest member here counts."""

    #: Only an operator can end it.
    FAILED = "failed"
    #: It is restarting or opening, which the other nodes see as a lost peer.
    OPENING = "opening"
    #: A restart does not begin like this. One that has begun waits.
    DEGRADED = "degraded"
    #: All are in sync, and work that a step would break ends by itself.
    BUSY = "busy"
    READY = "ready"


@dataclass(frozen=True, slots=True)
class Sight:
    """One node's report of its replica."""

    node: str
    condition: Condition
    role: Role = Role.SECONDARY
    #: It changes whenever the volume starts on that node.
    start_id: str = ""
    #: The settings that wait for that.
    pending: tuple[str, ...] = ()
    #: Unless it is `READY`: the cause, and how far a resync is.
    code: str = ""
    why: str = ""
    advice: Advice = NO_ADVICE
    percent: float | None = None
    #: What the last start has failed to apply.
    warning: str = ""


@dataclass(frozen=True, slots=True)
class Course:
    """What a restart has found at its beginning."""

    #: By node: the `start_id` of each replica that is to restart.
    due: dict[str, str]
    #: The nodes that had these roles, or "".
    primary: str
    secondary: str
    follower: str
    #: The changes of roles that it has tried since.
    changes: int = 0


class Action(enum.Enum):
    """The result of `restart` shows the value."""

    RESTART = "restart"
    SWITCH = "switch"
    MAKE_FOLLOWER = "make-follower"


@dataclass(frozen=True, slots=True)
class Turn:
    """One step. `node` is restarted, or gets the role."""

    action: Action
    node: str


def begin(sights: Sequence[Sight], *, only_pending: bool) -> Course:
    """Return the course of a restart that begins now."""
    due = {each.node: each.start_id for each in sights if each.pending or not only_pending}
    return Course(
        due,
        primary=node_with(sights, Role.PRIMARY),
        secondary=node_with(sights, Role.SECONDARY),
        follower=node_with(sights, Role.FOLLOWER),
    )


def node_with(sights: Sequence[Sight], role: Role) -> str:
    """Return the first node that has this role, or ""."""
    return next((each.node for each in sights if each.role is role), "")


def worst(sights: Sequence[Sight]) -> Sight:
    """Return the report that decides whether a step may be taken. A resync's has its progress."""
    order = list(Condition)
    return min(sights, key=lambda each: (order.index(each.condition), each.percent is None))


def are_roles_settled(sights: Sequence[Sight]) -> bool:
    """Return whether the reports fit together. They are not all from the same instant."""
    roles = [each.role for each in sights]
    if len(roles) == len(Role):
        return set(roles) == set(Role)
    return Role.SECONDARY in roles and Role.FOLLOWER not in roles


def is_spare(role: Role, replicas: int) -> bool:
    """Return whether a replica may stop, if all are in sync."""
    return role is (Role.FOLLOWER if replicas == len(Role) else Role.SECONDARY)


def left(course: Course, sights: Sequence[Sight]) -> list[Sight]:
    """Return the replicas that have yet to restart."""
    return [each for each in sights if course.due.get(each.node) == each.start_id]


def restarted(course: Course, sights: Sequence[Sight]) -> list[str]:
    """Return the nodes whose replicas are known to have restarted."""
    known = (each for each in sights if each.start_id and each.node in course.due)
    return sorted(each.node for each in known if each.start_id != course.due[each.node])


def next_turn(course: Course, sights: Sequence[Sight]) -> Turn | None:
    """Return the next step, or None at the end. All replicas are ready, in settled roles."""
    due = left(course, sights)
    if spare := next((each for each in due if is_spare(each.role, len(sights))), None):
        return Turn(Action.RESTART, spare.node)
    if secondary := node_with(due, Role.SECONDARY):
        return Turn(Action.MAKE_FOLLOWER, secondary)
    roles = {each.node: each.role for each in sights}
    if due:
        # The operator may have chosen the follower's node as the one that serves last.
        is_usable = roles.get(course.secondary, Role.PRIMARY) is not Role.PRIMARY
        to = course.secondary if is_usable else node_with(sights, Role.SECONDARY)
        return Turn(Action.SWITCH, to)
    if not course.changes:
        return None
    if roles.get(course.primary, Role.PRIMARY) is not Role.PRIMARY:
        return Turn(Action.SWITCH, course.primary)
    if roles.get(course.follower) is Role.SECONDARY:
        return Turn(Action.MAKE_FOLLOWER, course.follower)
    return None


def plan(course: Course, sights: Sequence[Sight]) -> list[Turn]:
    """Return the steps that are left if nothing else happens."""
    turns = []
    while (turn := next_turn(course, sights)) is not None:
        turns.append(turn)
        course = counting(course, turn)
        sights = after(turn, sights)
    return turns


def counting(course: Course, turn: Turn) -> Course:
    """Return the course once this step is tried."""
    return replace(course, changes=course.changes + (turn.action is not Action.RESTART))


def after(turn: Turn, sights: Sequence[Sight]) -> list[Sight]:
    """Return the reports that follow a step."""
    if turn.action is Action.RESTART:
        return [
            replace(each, start_id=f"{each.start_id}+") if each.node == turn.node else each
            for each in sights
        ]
    if turn.action is Action.MAKE_FOLLOWER:
        return _swapped(sights, Role.SECONDARY, Role.FOLLOWER)
    if turn.node == node_with(sights, Role.FOLLOWER):
        sights = _swapped(sights, Role.SECONDARY, Role.FOLLOWER)
    roles = {turn.node: Role.PRIMARY, node_with(sights, Role.PRIMARY): Role.SECONDARY}
    return [replace(each, role=roles.get(each.node, each.role)) for each in sights]


def _swapped(sights: Sequence[Sight], one: Role, other: Role) -> list[Sight]:
    roles = {one: other, other: one}
    return [replace(each, role=roles.get(each.role, each.role)) for each in sights]
