"""What to do about the codes of undo versions, unreadable sectors and renaming."""

REMEDIES = {
    "NO_SUCH_VERSION": "Run `replctl undo list VOL` on the node whose replica was overwritten.",
    "UNDO_FILE": "Check the named path, its permissions and its free space.",
    "UNDO_PARTIAL": "Get the saved blocks with `replctl undo image VOL FILE --partial`.",
    "UNDO_KEPT": "If you need that version, run `replctl undo image VOL FILE` soon. "
    "Then `replctl undo delete VOL N` deletes it for good, and frees its space.",
    "UNDO_NOT_KEPT": "For the next time, free space in `state_dir`, raise `undo_size`, or delete "
    "versions that you no longer need (`replctl undo list VOL`).",
    "SECTOR_REPAIRED": "Check the disk with `smartctl`, and run `replctl verify VOL` to find more. "
    "Replace a disk that has such errors again and again.",
}
