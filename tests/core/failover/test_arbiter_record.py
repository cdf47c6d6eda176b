"""The JSON form of the arbiter's record."""

import json
from dataclasses import replace

import pytest

from repl.core.failover.arbiter_record import ArbiterRecord, decode, encode

RECORD = ArbiterRecord(
    counter=3, generation_id=2**63 - 1, claimed_by=22, paused=True, serial=9, nonce=5, writer=6
)
BODY = {
    "generation": {"counter": 3, "id": 2**63 - 1},
    "claim": {"by": 22},
    "paused": True,
    "serial": 9,
    "nonce": 5,
    "writer": 6,
}


@pytest.mark.parametrize(
    ("record", "body"), [(RECORD, BODY), (replace(RECORD, claimed_by=0), BODY | {"claim": None})]
)
def test_a_record_has_the_documented_form(record, body):
    assert json.loads(encode(record)) == body
    assert decode(json.dumps(body)) == record


def test_keys_of_a_later_release_are_ignored():
    assert decode(json.dumps(BODY | {"new": [1], "claim": {"by": 22, "keeps": [3]}})) == RECORD


@pytest.mark.parametrize(
    "value",
    [
        None,
        "",
        "null",
        "7",
        '"text"',
        "[]",
        "{}",
        "{",
        "\x00",
        pytest.param("[" * 100_000, id="deep"),
    ],
)
def test_other_values_are_no_record(value):
    assert decode(value) is None


@pytest.mark.parametrize("key", BODY)
def test_a_record_needs_every_key(key):
    assert decode(json.dumps({name: BODY[name] for name in BODY if name != key})) is None


@pytest.mark.parametrize(
    "change",
    [
        {"generation": None},
        {"generation": {"counter": 3}},
        {"generation": {"counter": 3, "id": "5"}},
        {"claim": 22},
        {"claim": {}},
        {"claim": "alpha"},
        {"paused": 1},
        {"serial": -1},
        {"serial": 2**63},
        {"serial": 9.0},
        {"serial": True},
    ],
    ids=str,
)
def test_a_field_of_the_wrong_type_or_range_is_no_record(change):
    assert decode(json.dumps(BODY | change)) is None
