"""The tier and the part of each test.

A test's name is its pytest id without `tests/`. The lists here hold beginnings of names.
"""

import zlib
from collections import Counter

QUICK, CI, ALL, RELEASE = TIERS = ("quick", "ci", "all", "release")
#: A test that takes this long leaves `make test`.
QUICK_S = 0.3
#: What a test without a recorded duration is expected to take.
UNRECORDED_S = {QUICK: 0.05, CI: 0.5, ALL: 10.0, RELEASE: 60.0}

#: In `make test` however long they take, unless they are marked `slow`.
SMOKE = (
    "e2e/replication/test_crashes.py::test_primary_killed_and_the_other_promoted_loses_nothing",
    "e2e/replication/test_first_sync.py::test_fresh_pair_needs_no_resync",
    "e2e/manual/test_cluster_guide.py::test_readme_leads_to_a_mounted_volume_that_fails_over",
    "e2e/cluster/test_commands.py::test_a_volume_is_created_changed_and_deleted",
    "e2e/forwarding/test_riding_through.py::test_client_on_the_secondary_writes_through",
    "e2e/snapshots/test_rollback.py::test_a_rollback_changes_both_replicas",
    "e2e/snapshots/test_backups.py::test_a_mounted_backup_has_the_files",
    "interop/test_qemu.py::test_qemu_io_writes_data_that_looks_like_requests",
)
#: Never in `make test`: they start daemons or QEMU, simulate a cluster, or compile.
NEVER_QUICK = (
    "e2e/",
    "interop/",
    "images/test_recognition.py",
    "images/test_source.py",
    "images/test_truncation.py",
    "images/test_unpacking.py",
    "orders/",
    "sim/clones/",
    "sim/healing/",
    "sim/snapshots/test_shortage.py",
    "sim/sweep/",
    "sim/test_mutants.py",
    "sim/three/test_unrelated.py",
    "node/supervisor/wastebasket/test_shortage.py",
    "node/worker/datapath/lane/test_shortage.py",
    "deploy/test_c_modules.py",
    "deploy/test_compile.py",
    "deploy/test_without_c.py",
    "deploy/test_without_xxhash.py",
    "fuzz/test_lane.py",
    "node/worker/datapath/test_budgets.py",
)
#: The slow tests that CI runs: the five guarantees, and each feature under faults.
GUARDS = (
    "e2e/failover/test_failover.py",
    "e2e/replication/test_power_loss.py",
    "e2e/disks/test_wrong_disk.py",
    "e2e/lane/test_lane_pair.py::test_a_reload_turns_the_lane_off_and_on",
    "compat/test_mixed_pair.py",
    "compat/test_mixed_cluster.py::test_old_node_takes_part_in_everything[e55bccae-beta]",
    "e2e/cluster/test_safe_orders.py::test_a_repeated_create",
    "e2e/cluster/test_safe_orders.py::test_a_new_volume_gets_its_filesystem",
    "e2e/cluster/test_wastebasket.py::test_a_replaced_replica_stays",
    "e2e/snapshots/test_lasting.py::test_snapshots_outlive_the_loss_of_both_machines_power",
    "e2e/snapshots/test_rollback.py::test_the_peer_finishes_an_interrupted_rollback",
    "e2e/snapshots/test_standby.py::test_an_interrupted_restore_is_undone",
    "e2e/snapshots/test_damage.py::test_a_backup_takes_a_damaged_block_from_the_peer",
    "e2e/snapshots/test_lines.py::test_a_forced_promotion_buries_no_backup",
    "e2e/verify/test_damage.py::test_a_heal_undoes_no_write_to_the_damaged_blocks[direct]",
    "e2e/cluster/test_moves.py::test_a_frozen_newcomer_holds_no_client_back",
    "e2e/cluster/test_moves.py::test_a_dead_primary_is_replaced",
    "e2e/holder/test_catalogue.py",
    "e2e/holder/test_direct.py::test_no_write_on_a_direct_connection_outlives_a_takeover",
)
#: Left out of `GUARDS`, because the mixed cluster there runs the same release.
NO_GUARDS = (
    "compat/test_mixed_pair.py::test_mixed_pair_fails_over_and_resyncs_in_both_roles[e55bccae",
    "compat/test_mixed_pair.py::test_pair_upgrades_one_node_at_a_time[e55bccae",
)
#: The slow tests of mutants, of which CI runs one slice. Each must be deterministic.
ROTATING = (
    "sim/test_mutants.py::test_a_directed_run_finds_its_bug",
    "sim/test_mutants.py::test_a_stored_plan_finds_its_bug",
    "orders/test_mutants.py::test_a_scene_finds_its_bug",
    "orders/test_mutants.py::test_a_stored_seed_finds_its_bug",
    "orders/test_images.py::test_the_deletion_of_a_clone_removes_its_seeds",
    "orders/test_interrupted_moves.py::test_a_replica_that_stays_out_is_noticed",
    "backup/model/test_model.py::test_the_checkers_notice",
    "backup/model/test_periods.py::test_the_checkers_notice",
    "backup/model/test_recovery.py::test_the_checkers_notice",
)
#: A slice takes about a minute of one core.
SLICES = 12
#: Their slow tests keep both cores busy, and beside other tests their commands time out.
ALONE = (
    "e2e/csi/test_binding.py",
    "e2e/csi/test_pods.py",
    "e2e/systemd/test_init_system.py",
    "e2e/systemd/test_cluster_systemd.py",
    "e2e/systemd/test_host_storage.py",
    "e2e/systemd/test_debian_package.py",
    "deploy/test_systems.py",
)
#: Their slow tests run once a release.
FOR_RELEASE = (
    *ALONE,
    "e2e/mounts/test_kernel_nbd.py",
    "e2e/growth/test_grow_kernel_nbd.py",
    "e2e/manual/test_from_drbd.py",
    "e2e/recipes/test_libvirt.py",
    "e2e/recipes/test_libvirt_calls.py",
    "e2e/recipes/test_virtual_machine.py",
    "e2e/web/test_browser.py",
    "e2e/web/test_cluster_page.py",
    "deploy/test_pip.py",
    "deploy/test_site.py",
)
#: The tests of each share an emulated machine or a package, which every part would build again.
UNDIVIDED = (
    "e2e/csi/test_pods.py",
    "e2e/recipes/test_libvirt_calls.py",
    "e2e/systemd/test_debian_package.py",
    "e2e/systemd/test_host_storage.py",
    "e2e/systemd/test_init_system.py",
    "e2e/mounts/test_kernel_nbd.py",
)
#: Their replicas are compared only after all tests that share them, so a resumed run repeats them.
NEVER_RESUMED = ("interop/",)
#: These start etcd or Pacemaker, whose leases expire on a crowded core.
CLUSTERS = (
    "e2e/cluster/",
    "e2e/csi/",
    "e2e/failover/",
    "e2e/lane/test_lane_cluster.py",
    "e2e/pacemaker/",
    "e2e/proxmox/",
    "e2e/recipes/",
)


def tier_of(name, is_slow, duration_s):
    """Return the one tier of a test. `duration_s` is 0 if none is recorded."""
    is_long = duration_s >= QUICK_S
    if name.startswith("bench/") and (is_slow or is_long):
        return RELEASE
    if is_slow:
        if name.startswith(GUARDS) and not name.startswith(NO_GUARDS):
            return CI
        return RELEASE if name.startswith(FOR_RELEASE) else ALL
    if name.startswith(SMOKE):
        return QUICK
    return CI if is_long or name.startswith(NEVER_QUICK) else QUICK


def may_have_quick_tests(path):
    """Return whether `make test` must import a file, whose path is relative to `tests/`."""
    return not path.startswith(NEVER_QUICK) or any(name.startswith(path) for name in SMOKE)


def _group_of(name):
    return name.partition("::")[0] if name.startswith(UNDIVIDED) else name


def divide(names, recorded_s, count):
    """Return the part of each test, from 1 to `count`, so that all take about equally long.

    A test's part does not depend on the other `names`. Otherwise a new test would move others
    into a part that has already run.
    """
    weights_s = Counter()
    for name in sorted(recorded_s):
        weights_s[_group_of(name)] += recorded_s[name]
    parts = {}
    for is_for_release in (False, True):
        loads_s = dict.fromkeys(range(1, count + 1), 0.0)
        for group, weight_s in weights_s.most_common():
            if group.startswith(FOR_RELEASE) == is_for_release:
                parts[group] = min(loads_s, key=loads_s.get)
                loads_s[parts[group]] += weight_s
    groups = {name: _group_of(name) for name in names}
    return {
        name: parts.get(group) or 1 + zlib.crc32(group.encode()) % count
        for name, group in groups.items()
    }


def slice_of_commit(commit):
    """Return the slice of the mutants that CI runs at a commit, from 1 to `SLICES`."""
    return 1 + int(commit, 16) % SLICES


def slices(names, recorded_s):
    """Return the slice of each rotating test among `names`."""
    rotating_s = {name: each for name, each in recorded_s.items() if name.startswith(ROTATING)}
    return divide([name for name in names if name.startswith(ROTATING)], rotating_s, SLICES)
