"""What is wrong with a node and its volumes, why, and what to run, for `replctl` and the page.

Each sentence and each step gets a line of its own. What holds for several volumes is told once.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from repl.api.schema import NodeStatus, VolumeStatus
from repl.api.status import is_stopped, worker_transition
from repl.health import health, remarks
from repl.health.finding import Finding, Level
from repl.health.remarks import Statement
from repl.health.summaries import Line
from repl.messages.steps import Advice

#: Stands for the volume's name in a line about several volumes, as in the usage of `replctl`.
ANY_VOLUME = "VOL"
#: Volumes learn of one event at slightly different times, up to a peer timeout apart.
SAME_TIME_S = 30.0
_ORDER = ("What", "Why", "Note", "Since", "Next", "Also", "Then")
#: What ends a sentence outside brackets: a full stop, a semicolon or three spaces.
_BREAK = re.compile(r"(?:(?<=\S\.) +(?![ \[])|; +| {3,})(?![^(]*\))")
_SECONDS = re.compile(r"\b[\d.]+ ?s\b")
#: The size that follows a volume's name.
_SIZE = re.compile(rf"(?<={ANY_VOLUME}) \([\d.]+ \w*B\)")
_NAMES_MAX = 4
#: The causes that do not follow from a volume's verdict, so the verdict must not hide them.
_INDEPENDENT = (
    "data-lost",
    "unhealed",
    "disk-corrupts",
    "damaged",
    "replicas-differ",
    "checksum-mismatch",
    "growth",
    "space-low",
    "two-holders",
    "replica-slow",
    "replica-unstable",
    "snapshots",
    "schedule",
    "backup",
)


class Explanations(NamedTuple):
    """The lines about the volumes of a node."""

    #: By the first volume's name: a paragraph for each cause that several volumes have.
    shared: dict[str, list[Line]]
    #: By the volume's name: what holds for it alone.
    own: dict[str, list[Line]]


def of_volumes(volumes: Sequence[VolumeStatus], now_s: float | None = None) -> Explanations:
    """Explain the volumes. `now_s` is the time from which "5 s ago" is counted."""
    told, notes = {}, {}
    for volume in volumes:
        findings = health.of_volume(volume)
        told[volume["name"]] = _told(volume, health.judge_volume(volume, findings), now_s)
        told[volume["name"]] += _further(findings, told[volume["name"]])
        notes[volume["name"]] = _statements(each for each in findings if each.level is Level.OK)
    shared = {group[0]: _take_shared(group, told) for group in _groups(told)}
    return Explanations(shared, {name: _laid_out([*told[name], *notes[name]]) for name in told})


def of_node(node: NodeStatus) -> list[Line]:
    """Return what is wrong with the node apart from its volumes, and what to run."""
    return _laid_out(_statements(merged_for_volumes(health.of_node(node), node)))


def merged_for_volumes(findings: Iterable[Finding], node: NodeStatus) -> list[Finding]:
    """Merge those findings of a node that differ only in the volume that they name.

    A node has one for each volume whose lost replica it cannot rebuild, for example.
    """
    groups: dict[tuple[object, ...], list[tuple[str, Finding]]] = {}
    for index, finding in enumerate(findings):
        name, sentence = _volume_in(finding.sentence, node)
        step = advice_for_any_volume(finding.advice, name)
        gist = (finding.level, finding.code, _SIZE.sub("", sentence), step) if name else (index,)
        groups.setdefault(gist, []).append((name, finding))
    merged = []
    for group in groups.values():
        name, first = group[0]
        if len(group) > 1:
            names = remarks.listed([each for each, _finding in group], _NAMES_MAX)
            sentence = _SIZE.sub("", for_any_volume(first.sentence, name))
            first = replace(
                first,
                sentence=f"{names} ({ANY_VOLUME} is each of them): {sentence}",
                steps=advice_for_any_volume(first.advice, name),
            )
        merged.append(first)
    return merged


def _volume_in(sentence: str, node: NodeStatus) -> tuple[str, str]:
    """Return the one volume that a sentence names, and the sentence without it; or two ""."""
    words = set(re.findall(r"[\w-]+", sentence))
    names = [each["name"] for each in node["volumes"] if each["name"] in words]
    if len(names) != 1:
        return "", ""
    return names[0], for_any_volume(sentence, names[0])


def _statements(findings: Iterable[Finding]) -> Iterator[Statement]:
    for each in findings:
        code = f"  [{each.code}]" if each.code else ""
        if each.what:
            yield Statement("What", each.what + code)
            yield from (Statement("Why", line) for line in each.why.splitlines())
        else:
            yield Statement("Note" if each.level is Level.OK else "Why", each.sentence + code)
        yield from (Statement("Next", line) for line in lines_of(each.advice))


# One volume.


def _told(volume: VolumeStatus, finding: Finding, now_s: float | None) -> list[Statement]:
    """Return why a volume has its verdict, since when, and what to run."""
    is_explained = finding.why or finding.what or finding.level is Level.OK
    why = finding.why if is_explained else finding.sentence
    found = [Statement("Why", f"{each.rstrip('.')}.") for each in _BREAK.split(why) if each]
    if finding.what:
        found.insert(0, Statement("What", f"{finding.what}  [{finding.code}]"))
    if not (is_stopped(volume) or worker_transition(volume) or volume.get("is_former")):
        label = "Why" if why else "Note"
        found += [each._replace(label=label) for each in remarks.remarks(volume, finding, now_s)]
        found += remarks.permits(volume, now_s)
    # A step such as "if it runs, ..." means the same only after the same steps.
    steps = lines_of(finding.advice)
    return found + [
        Statement("Next", step, "; ".join(steps[:count])) for count, step in enumerate(steps, 1)
    ]


def _further(findings: Sequence[Finding], told: Sequence[Statement]) -> list[Statement]:
    """Return the findings after the verdict that have a cause of their own, with their steps."""
    said = " ".join(each.text for each in told)
    found = []
    for finding in findings[1:]:
        parts = [each.rstrip(".") for each in _BREAK.split(finding.sentence) if each]
        if finding.cause not in _INDEPENDENT or all(each in said for each in parts):
            continue
        found.append(Statement("Also", f"{finding.sentence.rstrip('.')}."))
        steps = [each for each in lines_of(finding.advice) if each not in said]
        # The step is shared between volumes only together with its finding.
        event = f"{finding.sentence}: {finding.advice}"
        found += [Statement("Then", "\n".join(steps), event)] if steps else []
    return found


# Several volumes. Their texts are compared only with each other, so they are told together only
# where they read the same. Each volume thus gets exactly the advice that it would get alone.


def _groups(told: dict[str, list[Statement]]) -> list[list[str]]:
    """Return the sets of volumes with one cause: one's first statement holds for the other too."""

    def leads_to(name: str, other: str) -> bool:
        return _match(told[name][0], name, other, told) is not None

    groups: list[list[str]] = []
    for name in filter(told.get, told):
        for group in groups:
            if leads_to(name, group[0]) or leads_to(group[0], name):
                group.append(name)
                break
        else:
            groups.append([name])
    return [group for group in groups if len(group) > 1]


def _take_shared(group: list[str], told: dict[str, list[Statement]]) -> list[Line]:
    """Remove from `told` what holds for two or more volumes of `group`, and return its lines."""
    shared, title = [], remarks.listed(group)
    for names, label, own_text in _take_matches(group, told):
        text = for_any_volume(own_text, names[0])
        hint = "" if text == own_text else f" ({ANY_VOLUME} is each of them)"
        if len(names) < len(group):
            text = f"only for {remarks.listed(names)}{hint}: {text}"
        elif hint:
            title = remarks.listed(group) + hint
        shared.append(Statement(label, text))
    shared.sort(key=lambda statement: _ORDER.index(statement.label))
    return [("Volumes", title), *_laid_out(shared)]


def _take_matches(
    group: list[str], told: dict[str, list[Statement]]
) -> list[tuple[list[str], str, str]]:
    """Remove each match from `told`. Return its volumes, its label and the first volume's text.

    Consecutive steps for the same volumes are joined.
    """
    matches: list[tuple[list[str], str, str]] = []
    for name in group:
        for statement in list(told[name]):
            same = {
                other: found for other in group if (found := _match(statement, name, other, told))
            }
            if len(same) < 2:
                continue
            for other, found in same.items():
                told[other].remove(found)
            names, text = [name, *(other for other in same if other != name)], statement.text
            if statement.label == "Next" and matches and matches[-1][:2] == (names, "Next"):
                text = f"{matches.pop()[2]}\n{text}"
            matches.append((names, statement.label, text))
    return matches


def _match(
    statement: Statement, name: str, other: str, told: dict[str, list[Statement]]
) -> Statement | None:
    """Return the statement about the volume `other` that says what this one says about `name`."""
    gist = _gist(statement, name)
    near = (each for each in told[other] if abs(each.at_s - statement.at_s) <= SAME_TIME_S)
    return next((each for each in near if _gist(each, other) == gist), None)


@lru_cache(maxsize=4096)
def _gist(statement: Statement, name: str) -> tuple[str, str]:
    """Return a statement without the volume's name and without the seconds that it has counted."""
    text = for_any_volume(statement.event or statement.text, name)
    return statement.label, _SECONDS.sub("", text)


def for_any_volume(text: str, name: str) -> str:
    """Return a text with `ANY_VOLUME` in place of the volume's name."""
    return re.sub(rf"(?<![\w-]){re.escape(name)}(?![\w-])", ANY_VOLUME, text)


def advice_for_any_volume(advice: Advice, name: str) -> Advice:
    """Return advice with `ANY_VOLUME` in place of the volume's name, if there is one."""
    return advice.mapped(lambda text: for_any_volume(text, name)) if name else advice


def lines_of(advice: Advice) -> list[str]:
    """Return a line for each step. Mere words, such as an older release's, get one a sentence."""
    lines: list[str] = []
    for step in advice:
        lines += [str(step)] if step.command else filter(None, _BREAK.split(str(step)))
    return lines


def _laid_out(statements: Iterable[Statement]) -> list[Line]:
    """Give each sentence and each step a line. A line under the same label has none."""
    lines: list[Line] = []
    last = ""
    for label, text, _event, _at_s in statements:
        parts = text.splitlines() if label in ("Since", "Next", "Then") else _BREAK.split(text)
        for part in filter(None, parts):
            lines.append(("" if label == last else label, part))
            last = label
    return lines
