#!/usr/bin/env bash
# Compiles the Proxmox plugin in taint mode, against the tests' stand-ins, and runs perlcritic on it.
set -euo pipefail
cd "$(dirname "$0")/../.."

for module in deploy/proxmox/PVE/Storage/Custom/{*.pm,Repl/*.pm}; do
    # perl ends with 0 after a warning, so its only output must be the success.
    said=$(perl -T -c -I deploy/proxmox -I tests/support/proxmox "$module" 2>&1) || true
    if [[ $said != "$module syntax OK" ]]; then
        echo "$said" >&2
        exit 1
    fi
done
perlcritic --quiet --profile deploy/proxmox/perlcriticrc deploy/proxmox/PVE
