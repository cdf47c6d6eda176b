"""A shortage of open files, memory or a permission, which is not a broken disk."""

from repl.messages.wording import Code

_REMEDY = (
    "Raise the limit on open files (`LimitNOFILE` in the unit), free some memory, or restore the "
    "permission that the message names."
)

TEMPLATES = {
    "area-short": "{node} cannot use its snapshots' files at present: {error} "
    "→ give repld the open files, the memory or the permission that it lacks",
    "area-short-too-long": "writes could not wait any longer for their files: {error}",
    # Events.
    "SNAPSHOTS_WAITING": "{node} waits to use the files of the snapshots of {volume}: {error}",
}

CODES = {
    "RESOURCE_SHORTAGE": Code(
        error="The volume waits, because `repld` lacks open files, memory or a permission, or "
        "because the disk of its snapshots is not mounted. Its replica and its snapshots are "
        "untouched.",
        remedy=f"{_REMEDY} Or mount that disk. The volume then opens by itself. If the snapshots "
        "are the cause, `snapshot_size=0` lets it open without them, and deletes them.",
    ),
    "SNAPSHOTS_WAITING": Code(
        event=(
            "warning",
            "The snapshots wait for open files, memory or a permission. If a write has to wait "
            "10 s for that, this node deletes them.",
        ),
        remedy=_REMEDY,
    ),
}
