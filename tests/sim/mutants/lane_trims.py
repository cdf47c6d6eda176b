"""Deliberate bugs in the trims that the lane carries."""

from __future__ import annotations

from tests.sim.mutants.mutant import Mutant, mutant
from tests.sim.violation import Rule

_DATA_PATH = "tests/node/worker/datapath/lane/test_trims.py"
_LEAVING = "tests/lane/test_leaving.py"
_PERMISSIONS = "tests/core/lane/test_permissions.py"
_TRIMS = "tests/lane/test_trims.py"

MUTANTS: tuple[Mutant, ...] = (
    mutant(
        "lane-carries-a-long-trim",
        "rules_blocks.c:blocks_may_be_punched",
        "length > trims->bytes_max",
        "false",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-carries-a-trim-of-two-frames",
        "rules_blocks.c:blocks_may_be_punched",
        "length > rules->frame_bytes_max",
        "false",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-punches-from-within-a-block",
        "rules_blocks.c:blocks_may_be_punched",
        "offset % trims->unit_bytes",
        "false",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-punches-into-a-block",
        "rules_blocks.c:blocks_may_be_punched",
        "length % trims->unit_bytes",
        "false",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-sets-intents-for-a-trim",
        "rules_blocks.c:blocks_may_be_punched",
        "rules->facts->intents_of(rules, offset, length) != INTENTS_MISSING",
        "true",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-carries-any-trim",
        "rules_clients.c:clear_write",
        "!blocks_may_be_punched(rules, slot)",
        "false",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-applies-any-trim",
        "rules_inbound.c:begin_write_frame",
        "!blocks_may_be_punched(rules, slot)",
        "false",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-punches-a-spent-pin",
        "rules_blocks.c:blocks_are_pinned",
        "is_punch(slot) || ",
        "",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-punches-for-any-zero-frame",
        "rules.c:oddity_of",
        "!only_punches",
        "false",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-punches-outside-the-volume",
        "rules.c:judge_frame",
        " || header->kind == KIND_ZERO_FRAME",
        "",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-sends-a-trim-as-a-write",
        "rules_clients.c:replicate",
        "is_punch(slot)",
        "false",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-sends-a-trim-that-frees-nothing",
        "rules_clients.c:make_punch",
        "frame->flags |= FRAME_FLAG_PUNCH;",
        "",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-earns-credit-with-a-trim",
        "rules_clients.c:refund_credit",
        "payload_bytes(&slot->header)",
        "slot->header.length",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-charges-bytes-for-a-trim",
        "rules_limits.c:limits_charge",
        "data_bytes(&slot->header)",
        "slot->header.length",
        unit_tests=_TRIMS,
    ),
    mutant(
        "lane-answers-a-frame-like-a-request",
        "rules_clients.c:is_finished",
        "is_clients_change(slot)",
        "is_change(slot)",
        unit_tests=_LEAVING,
    ),
    mutant(
        "lane-trims-beside-snapshots",
        "LaneAccess._trim_grant",
        "needs_core or ",
        "",
        unit_tests=_PERMISSIONS,
    ),
    mutant(
        "lane-punches-a-preallocated-backing",
        "Backing.hole_unit_bytes",
        " or self.keeps_space",
        "",
        unit_tests=_DATA_PATH,
    ),
    mutant(
        "sync-overtakes-a-recalled-trim",
        "DiskQueue.adopt_call",
        "io.holds_sync = True",
        "pass",
        Rule.PROTOCOL,
        script="lane-recalled-trim-holds-the-sync",
    ),
    mutant(
        "failed-punch-of-the-lane-is-not-repeated",
        "DiskQueue.end_adopted",
        "io.kind == _CALL and result != io.length",
        "False",
        unit_tests=_DATA_PATH,
    ),
)
