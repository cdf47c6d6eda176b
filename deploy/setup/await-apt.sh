#!/usr/bin/env bash
# Runs a command of apt, and repeats it while another apt holds a lock, as on a newly booted machine.
# apt's own DPkg::Lock::Timeout does not cover the lock of `apt-get update`.
#
#   await-apt.sh COMMAND...
#
# All output of the last attempt goes to stdout. Only the message about the wait goes to stderr.
set -u

readonly WAIT_S=600
has_said=
until output=$(LC_ALL=C "$@" 2>&1); do
    status=$?
    if ! lock=$(grep -m 1 'Could not get lock' <<<"$output") || ((SECONDS >= WAIT_S)); then
        printf '%s\n' "$output"
        exit "$status"
    fi
    [[ -n $has_said ]] ||
        printf 'set-up: waiting up to %s minutes for another apt. %s\n' $((WAIT_S / 60)) "${lock#E: }" >&2
    has_said=yes
    sleep 1
done
printf '%s\n' "$output"
