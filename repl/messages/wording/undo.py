"""Undo versions."""

from repl.messages.wording import Code

CODES = {
    "NO_SUCH_VERSION": Code(
        error="This node keeps no such undo version of the volume.",
        remedy="Run `replctl undo list VOL` on the node whose replica was overwritten.",
    ),
    "UNDO_FILE": Code(
        error="An undo command cannot read or write a file, or listen on a socket.",
        remedy="Check the named path, its permissions and its free space.",
    ),
    "UNDO_PARTIAL": Code(
        error="The undo version is incomplete.",
        event=("warning", "An undo version has become incomplete; only its saved blocks remain."),
        remedy="Get the saved blocks with `replctl undo image VOL FILE --partial`.",
    ),
    "UNDO_KEPT": Code(
        event=("info", "This replica's content is kept as an undo version."),
        remedy="If you need that version, run `replctl undo image VOL FILE` soon. Then `replctl "
        "undo delete VOL N` deletes it for good, and frees its space.",
    ),
    "UNDO_NOT_KEPT": Code(
        event=("warning", "This replica's content is discarded without an undo version."),
        remedy="For the next time, free space in `state_dir`, raise `undo_size`, or delete "
        "versions that you no longer need (`replctl undo list VOL`).",
    ),
    "UNDO_DELETED": Code(event=("info", "An operator deleted an undo version.")),
}
