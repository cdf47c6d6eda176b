"""The verdict on a backing, from the facts alone."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from repl.core.model.pins import Trust
from repl.disk.replica.content_decision import Facts, Sampled, Verdict, decide
from repl.disk.replica.metadata.format import Samples
from repl.disk.replica.samples import Comparison

EQUAL = Comparison(changed=(), equal=4, recognised=True, proven=True, went_blank=False, readings=())
CHANGED = replace(EQUAL, changed=(0,))
#: No sample with data matches.
SILENT = replace(EQUAL, recognised=False, proven=False)


def facts_of(comparison=EQUAL, *, is_same_disk=True, is_suspect=False, is_alone=False, **changes):
    """Return the facts about a tagged file of a pair after a crash, with these changes."""
    record = SimpleNamespace(
        fresh=False, alone=is_alone, inconsistent=False, everything_suspect=is_suspect
    )
    facts = Facts(
        record=record,
        stored=Samples(),
        sampled=Sampled(comparison, is_same_disk, damaged={}),
        pin_trust=Trust.PROVEN,
        pin_clause="",
        has_pinned_data=False,
        is_marked=True,
        is_anonymous=False,
        attachment="",
        has_peers=True,
    )
    return replace(facts, **changes)


def anonymous_device(**changes):
    return facts_of(SILENT, is_same_disk=False, is_anonymous=True, attachment="slot 1", **changes)


@pytest.mark.parametrize("trust", [Trust.PROVEN, Trust.DATED])
def test_a_backing_that_matches_is_accepted_with_the_trust_of_its_pins(trust):
    decision = decide(facts_of(pin_trust=trust))
    assert (decision.verdict, decision.trust) == (Verdict.ACCEPT, trust)


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ({}, Verdict.REFUSE_CHANGED),
        ({"is_suspect": True, "is_same_disk": False}, Verdict.REFUSE_CHANGED),
        ({"is_suspect": True}, Verdict.RESAMPLE),
    ],
)
def test_a_changed_sample_passes_only_on_the_same_disk_before_a_full_resync(changes, verdict):
    assert decide(facts_of(CHANGED, **changes)).verdict is verdict


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ({}, Verdict.RESYNC),
        ({"is_same_disk": False}, Verdict.REFUSE_REFUTED),
        ({"is_alone": True}, Verdict.REFUSE_REFUTED),
        ({"has_peers": False}, Verdict.REFUSE_REFUTED),
    ],
)
def test_a_refuted_backing_opens_only_if_it_is_the_same_disk_and_has_a_source(changes, verdict):
    assert decide(facts_of(pin_trust=Trust.REFUTED, **changes)).verdict is verdict


@pytest.mark.parametrize(
    ("changes", "trust"),
    [
        ({}, Trust.REFUTED),
        ({"has_pinned_data": True}, Trust.PROVEN),
        ({"stored": Samples(exhausted=True)}, Trust.PROVEN),
    ],
)
def test_a_sample_that_went_blank_refutes_unless_the_pins_explain_it(changes, trust):
    assert decide(facts_of(replace(SILENT, went_blank=True), **changes)).trust is trust


@pytest.mark.parametrize(
    ("before", "verdict"),
    [
        ("slot 1", Verdict.ACCEPT),
        ("slot 2", Verdict.REFUSE_MOVED),
        ("", Verdict.ACCEPT_UNVERIFIED),
    ],
)
def test_a_device_that_nothing_identifies_is_judged_by_where_it_was_attached(before, verdict):
    assert decide(anonymous_device(stored=Samples(attachment=before))).verdict is verdict


@pytest.mark.parametrize(
    ("has_peers", "verdict"), [(True, Verdict.COMPARE), (False, Verdict.REFUSE_UNCONFIRMED)]
)
def test_an_unproven_device_without_a_serial_number_needs_a_peer(has_peers, verdict):
    facts = anonymous_device(pin_trust=Trust.UNPROVEN, has_peers=has_peers)
    assert decide(facts).verdict is verdict
