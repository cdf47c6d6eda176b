"""The remedies for the codes of the hook, the log, the watchdog and the web page."""

REMEDIES = {
    "HOOK_FAILED": "Run the `[hook]` command by hand with `REPL_EVENT` and `REPL_TEXT` set, and "
    "correct it. If it is only slow, raise `[hook] timeout_s`. The run is not repeated.",
    "HOOK_OVERLOADED": "Make the `[hook]` command quicker, or select fewer events with `severity` "
    "and `events`. `replctl events` still lists every event.",
    "LOG_LINES_LOST": "Find what should read the daemon's stderr: `systemctl status "
    "systemd-journald`, a pipe's reader, or the disk of a log file. The volumes are not affected, "
    "and `replctl events` still lists every event.",
    "WATCHDOG_UNUSABLE": "If the device is missing, load its driver, or `softdog`. If another "
    "program has it open, such as systemd with `RuntimeWatchdogSec=`, give `repld` another "
    "watchdog. If it cannot be stopped, load its driver with `nowayout=0`. The daemon tries again "
    "every 5 s.",
    "WATCHDOG_STARVED": "Let the reset happen, because the peer may run the same services. Or end "
    "the service or mount that `replctl status` names. Removing `[watchdog]` and running "
    "`replctl config reload` also calls the reset off.",
    "WEB_CROWDED": "Close pages that are not needed. `ss -tnp` shows where the connections come "
    "from. For a large audience, use the Grafana dashboard.",
}
