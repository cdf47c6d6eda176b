"""`replctl verify`."""

from repl.messages.settings import change_setting
from repl.messages.steps import Step
from repl.messages.wording import AGAIN, NOTHING, WAIT_IN_SYNC, Code, Template

_VERIFY = "replctl verify {volume}"

TEMPLATES: dict[str, Template | str] = {
    # Refusals.
    "cannot-verify": Template(
        "{peer} runs a release that cannot verify",
        Step("upgrade {peer}", node="{peer}"),
        Step("then", _VERIFY),
    ),
    "not-in-sync": "{peer} is connected, but the replicas are not in sync → " + WAIT_IN_SYNC,
    "source-left-out": "the replica on {peer} is not in sync with a primary, so it cannot be read "
    "→ see what it lacks:  replctl status {volume}",
    "other-clone-first": "{node} verifies another new clone first",
    "results-awaited": "{peer} has not answered yet → " + AGAIN,
    "out-of-range": "the range does not lie within the {size_bytes} bytes of {volume} → " + _VERIFY,
    "no-difference": f"no difference is known → {_VERIFY}",
    "other-run": "another {kind} of {volume} is running "
    f"→ wait for its end, or:  {_VERIFY} --stop",
    "no-digests": Template(
        "{volume} keeps no digests on {node}, so that replica cannot be checked by itself",
        *change_setting("{volume}", "digests", True, node="{node}"),
    ),
    "knows-no-digests": Template(
        "{peer} runs a release that knows no self-check",
        Step("upgrade {peer}", node="{peer}"),
        Step("or compare both replicas", _VERIFY),
    ),
    "nothing-to-check": "the replica on {node} is new or incomplete → " + WAIT_IN_SYNC,
    # Results.
    "verified-lately": "the last verify ended {age_s} s ago",
    "same-run": "a {kind} is running already",
    "run-possible": "the {kind} can start",
    "run-started": "the {kind} has started",
    "run-continued": "the {kind} continues",
    "run-stopped": "the {kind} of {volume} is stopped",
    "no-run": "nothing was running",
    "run-stalled": "no progress for over {for_s:g} s: a disk or the link is slow",
    # Events.
    "REPAIR_STARTED": "{by:operator} started a repair from the replica on {source}",
    "VERIFY_STARTED": "{by:operator} started a verify of {bytes:size}",
    "heal-started": "{by:operator} started a verify of {bytes:size} that heals damage",
    "first-verify-started": "the new clone {volume} begins a verify of {bytes:size} that heals "
    "damage",
    "self-check-started": "{by:operator} started a self-check of {bytes:size} on {on}",
    "verify-resumed": "{started}, from byte {offset}",
    "VERIFY_STOPPED": "the {kind} was stopped at byte {offset}: {reason}",
    "repaired": "the repair has copied {done_bytes:size}; {outcome}",
    "verified": "the verify has compared {done_bytes:size}; {outcome}",
    "healed": "the verify has compared {done_bytes:size} and healed {healed_bytes:size}; {outcome}",
    "self-checked": "the self-check has read {done_bytes:size}; {outcome}",
    "accepted": "the repair has accepted the present content as right; {outcome}",
    "damaged": "{bytes:size} of the replica on {on} is damaged",
    "no-damage": "no damage is known on {on}",
    "lost": "{bytes:size} is damaged on both replicas",
    "lost-of-three": "{bytes:size} is damaged on every replica",
    "left-out": "{outcome}; the replica on {nodes: and on } was away, and is not compared",
    "differ": "the replicas differ in {bytes:size}",
    "differ-from": "{outcome}, first at byte {offset}",
    "DAMAGE_FOUND": "{bytes:size} of the replica on {damaged_on} is not what was written",
    "DAMAGE_HEALED": "{bytes:size} of the replica on {damaged_on} was healed from the other one",
    "DAMAGE_REPEATED": "the disk of {damaged_on} has damaged data {episodes} times",
    "DATA_LOST": "no replica has the content of {bytes:size}, first at byte {offset}",
    "READ_MISMATCH": "a client's read has found {bytes:size} that is not what was written, "
    "first at byte {offset}, and no peer can heal it",
    "DIGESTS_DROPPED": "the digest file on {node} is missing, damaged or old, and is made anew",
    "DIGESTS_NOT_STORED": "{node} cannot store digests: {reason}",
    "compared-equal": "the full resync found 0 B that differed",
    "compared": "the full resync found {bytes:size} that differed, first at byte {offset}, and "
    "overwrote that on {target}",
    "partly-compared": "{found}; {bytes:size} was copied or zeroed without a comparison",
}


CODES = {
    "VERIFY_RUNNING": Code(
        error="Another verify or repair of the volume is running.", remedy=TEMPLATES["other-run"]
    ),
    "VERIFY_RANGE": Code(
        error="The range to verify does not lie within the volume.",
        remedy="Give `--offset` and `--length` within the size that `replctl status` shows.",
    ),
    "NOTHING_TO_REPAIR": Code(
        error="No difference between the replicas is known.",
        remedy="Run `replctl verify VOL` first. A repair copies only what it has found.",
    ),
    "VERIFY_STOPPED": Code(
        event=("info", "A verify or a repair was stopped before its end."),
        remedy="Continue a verify with `replctl verify VOL --resume`, and its `--heal` or "
        "`--alone`. Repeat a repair.",
    ),
    "REPLICAS_DIFFER": Code(
        event=("warning", "The replicas differ, although both count as in sync."),
        remedy="`replctl verify VOL --show` lists the ranges, and `replctl verify VOL --heal` "
        "heals those that name a damaged node. For the others, find out which replica is right, "
        "from the kernel's log and the data. Then `replctl verify VOL --repair --from NODE` "
        "overwrites those ranges on the other node.",
    ),
    "NO_DIGESTS": Code(
        error="The replica has no stored checksums (digests) to check its data against.",
        remedy="Run `replctl verify VOL` while both replicas are in sync.",
    ),
    "DAMAGE_FOUND": Code(
        event=("warning", "Blocks of a replica do not match their stored checksums."),
        remedy="Unless `DAMAGE_HEALED` follows, run `replctl verify VOL --heal` while both "
        "replicas are in sync. Read that node's kernel log.",
    ),
    "READ_MISMATCH": Code(
        event=(
            "error",
            "A read has met blocks that do not match their stored checksums, and no peer can heal "
            "them now. The client gets them, or with `read_check = strict` an error.",
        ),
        remedy="Bring the peer back: the blocks are then healed without a command. "
        "`replctl status VOL` says what else to do. Read this node's kernel log.",
    ),
    "DAMAGE_HEALED": Code(
        event=("info", "Damaged blocks were overwritten with the other replica's good ones."),
        remedy="Read that node's kernel log, and check its disk's SMART data.",
    ),
    "DAMAGE_REPEATED": Code(
        event=("error", "The same node's disk has damaged data again."),
        remedy="Replace that node's disk. Suspect its memory and its controller too.",
    ),
    "DATA_LOST": Code(
        event=("error", "Blocks are damaged, and no replica has their content."),
        remedy="`replctl verify VOL --show` names the newest snapshot or backup that has it.",
    ),
    "DIGESTS_DROPPED": Code(
        event=(
            "warning",
            "The file of stored checksums (digests) is unusable, so all of them are computed "
            "again.",
        ),
        remedy="Check the disk under `state_dir`. The daemon computes new digests by itself.",
    ),
    "DIGESTS_NOT_STORED": Code(
        event=("warning", "New checksums (digests) cannot be written to `state_dir`."),
        remedy="Free some space in `state_dir`, or check its disk. The daemon tries again by "
        "itself.",
    ),
    "REPAIR_STARTED": Code(
        event=(
            "warning",
            "An operator has started a repair, which overwrites the blocks that differ.",
        ),
        remedy=NOTHING,
    ),
    "REPAIR_FINISHED": Code(
        event=("info", "A repair has finished; the text gives the bytes that it copied."),
        remedy="If the primary's blocks were overwritten, check the filesystem on it.",
    ),
    "FULL_RESYNC_COMPARED": Code(
        event=("info", "A full resync has ended; the text gives what differed."),
        remedy="If blocks differed that you cannot explain, check both disks.",
    ),
    "VERIFY_STARTED": Code(
        event=("info", "A verify has started, or continues where it was stopped.")
    ),
    "VERIFY_FINISHED": Code(
        event=("info", "A verify has finished; the text gives what it healed and left.")
    ),
}
