"""The remedies of the codes of `replctl verify`."""

from repl.api.remedies import NOTHING

REMEDIES = {
    "VERIFY_RUNNING": "Wait for its end, or stop it with `replctl verify VOL --stop`.",
    "VERIFY_RANGE": "Give `--offset` and `--length` within the size that `replctl status` shows.",
    "NOTHING_TO_REPAIR": "Run `replctl verify VOL` first. A repair copies only what it has found.",
    "VERIFY_STARTED": NOTHING,
    "VERIFY_STOPPED": "Continue a verify with `replctl verify VOL --resume`. Repeat a repair.",
    "VERIFY_FINISHED": NOTHING,
    "REPLICAS_DIFFER": (
        "List the ranges with `replctl verify VOL --show`. Find out which replica is right, from "
        "the kernel's log and the data. Then `replctl verify VOL --repair --from NODE` "
        "overwrites those ranges on the other node."
    ),
    "REPAIR_STARTED": NOTHING,
    "REPAIR_FINISHED": "If the primary's blocks were overwritten, check the filesystem on it.",
    "FULL_RESYNC_COMPARED": "If blocks differed that you cannot explain, check both disks.",
}
