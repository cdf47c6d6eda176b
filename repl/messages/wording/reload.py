"""Reloads, and the creation and removal of volumes in files."""

from repl.messages.wording import Code

CODES = {
    "RELOAD_NEEDS_RESTART": Code(
        error="A changed key needs a restart of the daemon; nothing was reloaded.",
        remedy="Undo the change of the named keys and run `replctl config reload`, or apply "
        "everything with `systemctl restart repld`.",
    ),
    "RELOAD_PENDING": Code(
        error="The configuration files have other changes that were not reloaded yet.",
        remedy="See the other changes with `replctl config reload --dry-run`. Apply or undo them, "
        "then repeat the command.",
    ),
    "VOLUME_IN_USE": Code(
        error="The volume is in use, so it is not removed.",
        remedy="End the use that the message names, then repeat the command.",
    ),
    "VOLUME_EXISTS": Code(
        error="The configuration already has a volume or a file of that name, or another "
        "volume has that owner's label.",
        remedy="Choose another. If the old volume is no longer needed, `replctl delete VOL` "
        "deletes it with its data. For a volume that is defined in configuration files, run "
        "`replctl volume remove VOL`.",
    ),
    "CONFIG_NOT_EDITED": Code(
        error="The command cannot change the configuration file.",
        remedy="Make the change in the named file yourself, then run `replctl config reload`.",
    ),
    "DAEMON_TOO_OLD": Code(
        error="The running daemon is of a release that lacks the command.",
        remedy="Start the installed release with `systemctl restart repld`.",
    ),
    "CONFIG_RELOADED": Code(
        event=("info", "The configuration was reloaded."),
        remedy="If the text names keys that are not in effect yet, `replctl status` shows the "
        "command for each.",
    ),
    "RELOAD_FAILED": Code(
        event=("error", "A reload changed nothing; the field `error` has the code."),
        remedy="The daemon keeps its configuration. Correct what the text names, then run "
        "`replctl config reload`.",
    ),
    "VOLUME_ADDED": Code(event=("info", "A reload added a volume.")),
    "VOLUME_REMOVED": Code(event=("info", "A reload removed a volume.")),
}
