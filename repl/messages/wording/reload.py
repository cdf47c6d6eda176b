"""The remedies for reloads, and for creating and removing volumes."""

REMEDIES = {
    "RELOAD_NEEDS_RESTART": "Undo the change of the named keys and run `replctl config reload`, or "
    "apply everything with `systemctl restart repld`.",
    "RELOAD_PENDING": "See the other changes with `replctl config reload --dry-run`. Apply or undo "
    "them, then repeat the command.",
    "VOLUME_IN_USE": "End the use that the message names, then repeat the command.",
    "VOLUME_EXISTS": "Choose another name, or run `replctl volume remove VOL` first.",
    "CONFIG_NOT_EDITED": "Make the change in the named file yourself, then run "
    "`replctl config reload`.",
    "DAEMON_TOO_OLD": "Start the installed release with `systemctl restart repld`.",
    "CONFIG_RELOADED": "If the text names keys that are not in effect yet, `replctl status` shows "
    "the command for each.",
    "RELOAD_FAILED": "The daemon keeps its configuration. Correct what the text names, then run "
    "`replctl config reload`.",
}
