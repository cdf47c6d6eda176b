"""The remedies for the codes of the hook and of the web page."""

REMEDIES = {
    "HOOK_FAILED": "Run the `[hook]` command by hand with `REPL_EVENT` and `REPL_TEXT` set, and "
    "correct it. If it is only slow, raise `[hook] timeout_s`. The run is not repeated.",
    "HOOK_OVERLOADED": "Make the `[hook]` command quicker, or select fewer events with `severity` "
    "and `events`. `replctl events` still lists every event.",
    "LOG_LINES_LOST": "Find what should read the daemon's stderr: `systemctl status "
    "systemd-journald`, a pipe's reader, or the disk of a log file. The volumes are not affected, "
    "and `replctl events` still lists every event.",
    "WEB_CROWDED": "Close pages that are not needed. `ss -tnp` shows where the connections come "
    "from. For a large audience, use the Grafana dashboard.",
}
