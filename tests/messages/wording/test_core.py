"""What the core's reasons say: to the peer, in the status, and in the events of a failover."""

from __future__ import annotations

import re
from collections import defaultdict
from pathlib import Path

import pytest

from repl.messages.wording.reasons import TEMPLATES, Reason, quoted, reason, several
from tests.core.every_phase import STAGES, at
from tests.messages.templates import text_of
from tests.sim.geometry import Geometry, applied
from tests.sim.node import Node
from tests.sim.script import Script


def said(name: str, **fields: object) -> Reason:
    return Reason(name, {"volume": "r0", "node": "alpha", "peer": "beta"} | fields)


GRANT = said("claim-granted", engine="etcd")


@pytest.mark.parametrize(
    ("cause", "why"),
    [
        # Records and frames hold these, and other releases show them as they come.
        (said("no-answer"), "beta did not answer"),
        (
            said("no-answer-permitted", by="uid 12"),
            "an operator (uid 12) continued without beta, which did not answer",
        ),
        (
            said("signed", evidence=said("confirmed-dead"), by="uid 0"),
            "an operator confirmed that beta is stopped (uid 0)",
        ),
        (said("takes-over", grant=GRANT), "etcd gave its approval, so alpha takes over from beta"),
        (said("objects-as-primary"), "alpha is primary; first, on alpha: replctl demote r0"),
        (
            said("loser-is-primary", clients=said("clients", count=2)),
            "r0 is primary on alpha and 2 clients hold it; a replica in use cannot be discarded",
        ),
        # The formats.
        (said("paused-by", by="", where="beta"), "paused by an operator on beta"),
        (said("peer-limits", limit=64 << 10), "beta limits them to 65.5 kB/s"),
        (said("VOLUME_GROWN", size_bytes=1 << 30), "r0 has 1 GiB for new clients of alpha"),
        (said("no-such-node", known=["a", "b"]), "its nodes are a, b, not 'beta'"),
        (quoted("{not a field} → nor a step"), "{not a field} → nor a step"),
        # Sentences begin with a capital, and names do not.
        (
            several(said("away"), said("start-daemon"), said("was-split"), said("degraded")),
            "beta is not connected. At the last contact this replica and that on beta were in a "
            "split-brain. alpha continues without beta.",
        ),
        (
            several(said("told", cause="it hangs."), said("equal")),
            "It hangs. " + TEMPLATES["equal"].why,
        ),
        (several(said("told", cause="it hangs"), said("told", cause="it hangs.")), "It hangs."),
    ],
)
def test_reason_says(cause: Reason, why: str) -> None:
    assert cause.why == why


@pytest.mark.parametrize(
    ("cause", "next_step"),
    [
        (
            said("no-evidence", peer_dead=said("peer-dead")),
            "connect beta; or if beta is stopped and acknowledged nothing after contact was lost "
            "(this loses any later write):  replctl promote r0 --peer-dead beta",
        ),
        (
            said("confirm-grow", size_bytes=4096, nodes=["alpha", "beta"]),
            "replctl volume grow r0 4096 --overwrite alpha --overwrite beta --confirm r0",
        ),
        (
            several(said("link-check", check="ping"), reason("otherwise"), said("cut", by="root")),
            "ping; otherwise:  replctl connect r0",
        ),
    ],
)
def test_reason_advises(cause: Reason, next_step: str) -> None:
    assert str(cause.advice) == next_step


class Anything(str):
    """A field that fits every format but those for sizes, rates and times."""

    advice = "STEP"

    def __format__(self, spec: str) -> str:
        assert re.fullmatch(r"|g|\.\df|[,;]? .*", spec), f"unknown format {spec}"
        return "FIELD"


def test_every_template_can_be_filled() -> None:
    numbers = re.findall(
        r"\{(\w+):(?:size|rate|time)\}", " ".join(map(text_of, TEMPLATES.values()))
    )
    fields = defaultdict(Anything, dict.fromkeys(numbers, 1), sizes=(1, 2), parts=[])
    for name in TEMPLATES:
        cause = Reason(name, fields)
        assert not {"{", "→"} & set(f"{cause.why} {cause.advice}"), name


@pytest.mark.parametrize("stage", STAGES)
def test_status_says_why_in_whole_sentences(stage: str) -> None:
    pair = at(stage).pair
    pair.cut()
    for node in pair.nodes:
        why = node.volume.status()["why"]
        assert re.fullmatch(r"(?:(?:alpha|beta|[A-Z])[^.;]*\. ?)+", why), why


def test_events_of_a_failover_speak_of_no_generation_and_no_claim(monkeypatch) -> None:
    lines: list[str] = []
    monkeypatch.setattr(Node, "say", lambda _node, line: lines.append(line))
    with applied(Geometry()):
        script = Script(Path("inline"))
        script.play("engine alpha beta", "start alpha beta", "expect ready")
        script.play("crash alpha", "run 6s", "start alpha", "expect ready")
        script.play("crash alpha", "beta write 0 4k v1", "run 6s", "start alpha", "expect ready")
    events = [line for line in lines if re.match(r"[A-Z_]+: ", line)]
    assert "PROMOTED: beta took over from alpha" in events
    assert "SET_CHANGED: new writes are only on beta: alpha left the in-sync set" in events
    assert "CLAIM_GRANTED: beta continues without alpha, which does not answer" in events
    assert "PEER_IN_SYNC: alpha has every write" in events
    assert [line for line in events if re.search("generation|claim", line.partition(" ")[2])] == []


@pytest.mark.parametrize("rule", ["split-brain", "not-a-member", "two-primaries"])
def test_fruitless_handshake_speaks_of_no_generation_and_no_claim(rule: str) -> None:
    assert not re.search("generation|claim", text_of(TEMPLATES[rule]))
