#!/usr/bin/env bash
# Prints the Debian mirror that apt uses on this machine.
set -euo pipefail

mirror() {
    # shellcheck disable=SC2016  # apt expands it
    apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | sed -n 1p
}

[[ -n $(mirror) ]] || "$(dirname "$0")/await-apt.sh" apt-get -q update >&2
mirror | grep . || { echo "set-up: apt knows no Debian mirror on this machine" >&2; exit 1; }
