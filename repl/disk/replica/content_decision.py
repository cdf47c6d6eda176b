"""The decision whether a backing still holds what this node wrote. This module does no I/O.

`repl/disk/replica/open.py` reads the samples and the pins, and carries out the `Decision`. The
rules are in docs/internals/backing-identity.md, "Samples".
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace

from repl.core.model.pins import Trust
from repl.core.model.record import VolumeRecord
from repl.disk.replica import rot
from repl.disk.replica.metadata.format import Samples
from repl.disk.replica.samples import Comparison


class Verdict(enum.Enum):
    """What happens to the backing. If several verdicts apply, the first one counts."""

    #: Open it, and take new samples. A full comparison with the peer is pending anyway.
    RESAMPLE = enum.auto()
    #: A binding sample differs, and damage does not explain that.
    REFUSE_CHANGED = enum.auto()
    #: It lacks data, and it may be another disk, or no peer can repair it.
    REFUSE_REFUTED = enum.auto()
    #: Nothing identifies the device, and it is attached elsewhere than before.
    REFUSE_MOVED = enum.auto()
    #: Nothing identifies the device, and no peer can confirm its content.
    REFUSE_UNCONFIRMED = enum.auto()
    #: It is the right disk, but it lacks data. Open it for a full resync.
    RESYNC = enum.auto()
    #: No evidence shows how old its content is. Open it for a full comparison.
    COMPARE = enum.auto()
    #: Open it with a warning, because the metadata has nothing to check the device against.
    ACCEPT_UNVERIFIED = enum.auto()
    ACCEPT = enum.auto()


REFUSALS = frozenset(
    {
        Verdict.REFUSE_CHANGED,
        Verdict.REFUSE_REFUTED,
        Verdict.REFUSE_MOVED,
        Verdict.REFUSE_UNCONFIRMED,
    }
)


@dataclass(frozen=True, slots=True)
class Sampled:
    """What the samples show, once damaged blocks are set aside."""

    comparison: Comparison
    #: Whether a tag, a serial number or the samples identify the disk.
    is_same_disk: bool
    #: By offset: the right digest of each damaged block.
    damaged: dict[int, bytes]


@dataclass(frozen=True, slots=True)
class Facts:
    """All that is known about a backing when it is opened."""

    record: VolumeRecord
    #: The samples as the metadata has them.
    stored: Samples
    sampled: Sampled
    #: The result of `PinnedBlocks.check`, and the clause that explains it.
    pin_trust: Trust
    pin_clause: str
    has_pinned_data: bool
    #: Whether a crash has left write intents.
    is_marked: bool
    #: Whether it is a block device with neither a tag nor a serial number.
    is_anonymous: bool
    #: Where such a device is attached now.
    attachment: str
    has_peers: bool

    @property
    def has_source(self) -> bool:
        """Whether a peer can have the data with which to repair this replica."""
        record = self.record
        can_be_target = record.inconsistent or not (record.fresh or record.alone)
        return self.has_peers and can_be_target

    @property
    def lacks_evidence(self) -> bool:
        """Whether, after a crash, no sample and no pin with data speaks for the backing."""
        comparison = self.sampled.comparison
        if not self.is_marked or comparison.proven or comparison.recognised:
            return False
        pins_match = self.pin_trust in (Trust.PROVEN, Trust.DATED)
        return not (self.has_pinned_data and pins_match)


@dataclass(frozen=True, slots=True)
class Decision:
    """The verdict, and how far the core may trust the backing."""

    verdict: Verdict
    trust: Trust
    #: Why the backing is refuted or unproven, as a clause for a message.
    clause: str = ""


def set_damage_aside(
    comparison: Comparison, record: VolumeRecord, *, is_identified: bool
) -> Sampled:
    """Return what the samples show. Differences that damage explains no longer count.

    is_identified: the backing has a tag or a serial number, and it is the stored one.
    """
    is_mostly_equal = comparison.recognised and comparison.equal > len(comparison.changed)
    is_same_disk = is_identified or is_mostly_equal
    undamaged = Sampled(comparison, is_same_disk, damaged={})
    if record.fresh or record.everything_suspect:
        # A replica that awaits its first or a full resync has nothing that a list could protect.
        return undamaged
    found = rot.explain(comparison.readings)
    if found is None or not found.blocks:
        return undamaged
    if not (is_same_disk or found.is_recognised):
        return undamaged
    is_recognised = comparison.recognised or found.is_recognised
    explained = replace(comparison, changed=(), recognised=is_recognised)
    return Sampled(explained, is_same_disk=True, damaged=found.blocks)


def decide(facts: Facts) -> Decision:
    """Decide whether and how the backing is opened. The first rule that applies wins."""
    trust, clause = _trust_in(facts)
    if _awaits_full_comparison(facts, trust):
        return Decision(Verdict.RESAMPLE, Trust.PROVEN)
    verdict = (
        _other_content(facts, trust)
        or _unidentified_device(facts, trust)
        or _help_from_peer(facts, trust)
        or _acceptance(facts)
    )
    return Decision(verdict, trust, clause)


def _trust_in(facts: Facts) -> tuple[Trust, str]:
    """Return the result of the pins, unless a blank sample refutes the backing."""
    went_blank = facts.sampled.comparison.went_blank
    if went_blank and facts.lacks_evidence and not facts.stored.exhausted:
        return Trust.REFUTED, "it is blank where this node had sampled data"
    return facts.pin_trust, facts.pin_clause


def _awaits_full_comparison(facts: Facts, trust: Trust) -> bool:
    """Return whether the right disk has differences that a pending comparison will repair."""
    may_differ = bool(facts.sampled.comparison.changed) or trust is not Trust.PROVEN
    return may_differ and facts.record.everything_suspect and facts.sampled.is_same_disk


def _other_content(facts: Facts, trust: Trust) -> Verdict | None:
    if facts.sampled.comparison.changed:
        return Verdict.REFUSE_CHANGED
    can_be_repaired = facts.has_source and facts.sampled.is_same_disk
    if trust is Trust.REFUTED and not can_be_repaired:
        return Verdict.REFUSE_REFUTED
    return None


def _unidentified_device(facts: Facts, trust: Trust) -> Verdict | None:
    if not (facts.is_anonymous and facts.lacks_evidence):
        return None
    if facts.stored.attachment not in ("", facts.attachment):
        return Verdict.REFUSE_MOVED
    if trust is Trust.UNPROVEN and not facts.has_source:
        return Verdict.REFUSE_UNCONFIRMED
    return None


def _help_from_peer(facts: Facts, trust: Trust) -> Verdict | None:
    if not facts.has_source:
        return None
    if trust is Trust.REFUTED:
        return Verdict.RESYNC
    if trust is Trust.UNPROVEN:
        return Verdict.COMPARE
    return None


def _acceptance(facts: Facts) -> Verdict:
    is_known = facts.sampled.comparison.recognised or bool(facts.stored.attachment)
    if facts.is_anonymous and not is_known and not facts.record.fresh:
        return Verdict.ACCEPT_UNVERIFIED
    return Verdict.ACCEPT
