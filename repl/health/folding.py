"""Fold the cluster's findings into one message for each cause. All functions are pure.

When a machine is off, the node is down, its voter is down, and each of its volumes is degraded.
These findings become "alpha is down since 09:06; 2 volumes have one copy", with one next step.
A finding keeps a message of its own unless each of its causes is a finding that is as severe.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from enum import Enum
from typing import Final

from repl.api.schema import ClusterFinding, ClusterMessage, ClusterStatus, ListedVolume
from repl.health import health
from repl.health.explanations import ANY_VOLUME, advice_for_any_volume
from repl.health.finding import Finding
from repl.health.remarks import listed, moment
from repl.messages.plurals import counted
from repl.messages.steps import Advice

_NAMES_MAX: Final = 4
#: With more outages than this, the headline only names the machines.
_HEADLINE_OUTAGES_MAX: Final = 2
#: The causes that say that a machine is away.
_OF_MACHINES: Final = ("node-down", "node-unknown", "voter-down")
_OF_VOLUMES: Final = ("volume", "stray")


class _Effect(Enum):
    """What an outage does to a volume, the worst first: the words for one and for several."""

    ONE_COPY = ("volume has one copy", "volumes have one copy")
    TWO_COPIES = ("volume has two of three copies", "volumes have two of three copies")
    NO_FAILOVER = ("volume cannot fail over", "volumes cannot fail over")
    NO_REPORT = ("volume lacks its report", "volumes lack its report")


def causes_of(findings: Sequence[Finding]) -> list[list[int]]:
    """Return for each finding the indexes of those under which it is folded; [] if it stays.

    Each of those has a cause of its own, and is at least as severe.
    """
    index_of = {each.part: index for index, each in enumerate(findings) if each.part}

    def roots(finding: Finding) -> list[int]:
        found: set[int] = set()
        for part in finding.follows:
            index = index_of.get(part)
            if index is None or findings[index].level.value < finding.level.value:
                return []
            found.update(roots(findings[index]) or [index])
        return sorted(found)

    return [roots(each) for each in findings]


def entries(findings: Sequence[Finding]) -> list[ClusterFinding]:
    """Return every finding as JSON."""
    return [
        {"subject": finding.subject, **finding.to_entry(), "follows_from": causes}
        for finding, causes in zip(findings, causes_of(findings), strict=True)
    ]


def to_json(cluster: ClusterStatus) -> dict[str, object]:
    """Return the fields `findings` and `messages` of a cluster."""
    return {"findings": entries(health.of_cluster(cluster)), "messages": messages(cluster)}


def messages(cluster: ClusterStatus, now_s: float | None = None) -> list[ClusterMessage]:
    """Return one message for each cause, the worst first. `now_s` tells which day is today."""
    findings = health.of_cluster(cluster)
    causes = causes_of(findings)
    alike: dict[tuple[object, ...], list[int]] = {}
    for index, finding in enumerate(findings):
        if finding.sentence and not causes[index]:
            alike.setdefault(_gist(finding), []).append(index)
    outage_count = sum(findings[group[0]].cause in _OF_MACHINES for group in alike.values())

    found = []
    for group in alike.values():
        first = findings[group[0]]
        if first.part:
            message = _of_outage(cluster, findings, causes, group[0], now_s)
        else:
            message = _of_alike([findings[index] for index in group])
        is_told = first.cause in _OF_MACHINES and outage_count <= _HEADLINE_OUTAGES_MAX
        message["is_in_headline"] = is_told or first.cause == "stale"
        found.append(message)
    return found


def _gist(finding: Finding) -> tuple[object, ...]:
    """Return what the findings have in common that one message can tell."""
    step = finding.advice
    if finding.cause == "volume":
        step = advice_for_any_volume(step, finding.subject)
    return finding.level, finding.cause, finding.part, finding.sentence, step


def _of_alike(findings: Sequence[Finding]) -> ClusterMessage:
    """Return the message for findings that read the same apart from their subjects."""
    first = findings[0]
    subjects = [each.subject for each in findings if each.subject]
    title = listed(subjects, _NAMES_MAX) if subjects else ""
    step = first.advice
    if len({each.advice for each in findings}) > 1:
        title += f" ({ANY_VOLUME} is each of them)"
        step = advice_for_any_volume(step, first.subject)
    is_of_volumes = first.cause in _OF_VOLUMES
    return {
        "level": first.level.name.lower(),
        "sentence": f"{title}: {first.sentence}" if title else first.sentence,
        "why": "",
        **Advice(step).to_json(),
        "machines": [] if is_of_volumes else subjects,
        "volumes": subjects if is_of_volumes else [],
        "is_in_headline": False,
    }


def _of_outage(
    cluster: ClusterStatus,
    findings: Sequence[Finding],
    causes: Sequence[list[int]],
    index: int,
    now_s: float | None,
) -> ClusterMessage:
    """Return the message for a node, a voter or a disk, with all that follows from its loss."""
    cause = findings[index]
    folded = [each for each, roots in zip(findings, causes, strict=True) if index in roots]
    parts = {cause.part, *(each.part for each in folded)}
    # A volume counts here even if it also has a message of its own.
    effects = Counter(
        _effect_on(volume)
        for volume in cluster["volumes"]
        if not parts.isdisjoint(health.parts_lacking(cluster, volume))
    )
    clauses = [counted(effects[each], *each.value) for each in _Effect if effects[each]]
    return {
        "level": cause.level.name.lower(),
        "sentence": "; ".join([_what_happened(cluster, cause, now_s), *clauses]),
        "why": cause.why,
        **cause.advice.to_json(),
        "machines": [cause.subject],
        "volumes": [each.subject for each in folded if each.cause == "volume"],
        "is_in_headline": False,
    }


def _effect_on(volume: ListedVolume) -> _Effect:
    kinds = {each["kind"] for each in volume.get("lacks", ())}
    if "voter" in kinds:
        return _Effect.NO_FAILOVER
    if "report" in kinds:
        return _Effect.NO_REPORT
    replicas = volume.get("replicas")
    return _Effect.TWO_COPIES if replicas and len(replicas["in_sync"]) > 1 else _Effect.ONE_COPY


def _what_happened(cluster: ClusterStatus, cause: Finding, now_s: float | None) -> str:
    name = cause.subject
    if cause.cause == "node-down":
        node = next(each for each in cluster["nodes"] if each["name"] == name)
        if address := node.get("answers_at"):
            return f"{name} does not report to etcd, but answers at {address}"
        when = moment(node.get("down_since_s"), now_s)
        to_the_minute = when.rpartition(":")[0] if when else ""
        return f"{name} is down since {to_the_minute}" if when else f"{name} is down"
    if cause.cause == "node-unknown":
        return f"{name} has not reported lately"
    if cause.cause == "voter-down":
        return f"{name} cannot vote"
    return cause.sentence  # that of a disk names its node
