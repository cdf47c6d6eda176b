"""The product with one fix taken out. The simulation must find each by itself.

Each mutant yields (owner, name, value), and names the rules of which one must break.
"""

import contextlib
from dataclasses import replace

from repl.backup.restoring.restore_all import ClusterRestore
from repl.cluster.catalogue.model import chronology, forgetting, groups, keys, standbys
from repl.cluster.catalogue.model.entries import Catalogue, Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.model.wastebasket import HealthProof, Worth
from repl.cluster.catalogue.placement import clones, degraded, handovers, rebuilding, third_replica
from repl.cluster.catalogue.recovery import kept_copies, recovery, survivors
from repl.cluster.catalogue.requests import (
    answers,
    effects,
    group_requests,
    group_start,
    orders,
    undeleting,
)
from repl.cluster.catalogue.views import shortage
from repl.config import retention
from repl.core.model.lineage import FIRST_LINE
from repl.core.model.placement import Placement
from repl.core.status import is_forced
from repl.node.supervisor.catalogue import (
    disks,
    duties,
    duty_decision,
    imports,
    removal,
    reporting,
    stored,
)
from repl.node.supervisor.catalogue.participant import Participant
from repl.node.supervisor.catalogue.watch import Watch
from repl.node.supervisor.services import group
from repl.node.supervisor.snapshots import temporaries
from repl.node.supervisor.wastebasket.keeper import Wastebasket
from tests.orders import replica
from tests.support.replica_reports import changed_report


def undo_trusts_the_flag(_world):
    """Services start during a creation, which is undone as long as its entry says so."""
    settings_on = keys.settings_on

    def with_services(node, volume, **options):
        return replace(settings_on(node, volume, **options), start=keys.parsed(volume).start)

    yield keys, "settings_on", with_services
    yield answers, "is_unwritten", lambda volume, _answers: volume.creation is not None
    yield (
        duty_decision,
        "_is_ready",
        lambda status, _entry: status["serving"] and duty_decision.is_in_sync(status),
    )


def adoption_asks_no_node(_world):
    """A newcomer advises and takes an adoption, and then ends the move."""
    yield reporting, "with_move_advice", lambda status, **_options: status
    yield answers, "require_discardable", lambda *_arguments: None
    yield rebuilding, "has_not_joined", lambda *_arguments: False
    yield rebuilding, "_has_rival", lambda *_arguments: False
    require_adoptable = answers.require_adoptable

    def only_outside_moves(view, volume, node, others, **options):
        if not (volume.move and volume.move.newcomer.node == node):
            require_adoptable(view, volume, node, others, **options)

    yield answers, "require_adoptable", only_outside_moves


def tombstone_comes_first(_world):
    """A deletion does not stop the services before it is recorded."""
    yield removal, "vacated", lambda _volumes, _name: contextlib.nullcontext()


def replicas_meet_by_name(_world):
    """A new volume has no id until its first generation, so it takes that of any peer."""
    create = orders.create

    def without_id(view, order, *arguments):
        volume = create(view, order, *arguments)
        return volume if volume.counter else replace(volume, volume_id=0)

    yield orders, "create", without_id


def proof_is_from_the_retirement(world):
    """A retired replica goes by what its volume held when it was retired."""

    async def prove(_participant, volume):
        entries = (each for each in world.checks.entries.values() if each.id == volume.id)
        known = {id_ for each in entries for retired in each.retired for id_ in retired.generations}
        unknown = Trouble("REPLICA_KEPT", "its volume had damage")
        return HealthProof(volume.volume_id, tuple(known), frozenset()) if known else unknown

    yield Participant, "_prove", prove


def only_a_failed_disk_is_lost(_world):
    """A replica whose node is up is never rebuilt, although it cannot be opened."""
    is_lost = rebuilding.is_lost

    def if_down(view, volume, replica, primary):
        return not view.is_up(replica.node) and is_lost(view, volume, replica, primary)

    yield rebuilding, "is_lost", if_down


def switch_is_repeated_on_a_timer(_world):
    """A switch that has failed is tried again like any other duty."""
    look_after = duties.Duties.look_after

    def forgetting(self, *arguments):
        self.failed_switches.clear()
        look_after(self, *arguments)

    yield duties.Duties, "look_after", forgetting


def no_wait_ends(_world):
    """A node never reports that it is blocked."""
    yield Watch, "has_lasted", lambda *_arguments: False


def horizon_asks_no_node(_world):
    """A tombstone goes although a node has not stored it."""
    yield forgetting, "_is_stored_everywhere", lambda _view: True


def strays_are_volumes(_world):
    """An old copy brings a forgotten volume back."""
    merged = Catalogue.merged

    def without_strays(self, entries):
        new = merged(self, entries)
        new = replace(new, volumes={**new.volumes, **new.strays}, strays={})
        return self if new == self else new

    yield Catalogue, "merged", without_strays


def nothing_is_forgotten(_world):
    """Every tombstone stays."""
    yield forgetting, "may_be_due", lambda _catalogue: False


def maker_is_known_by_name(_world):
    """A node that has lost its state makes a volume again, from an order that was restored."""
    yield degraded, "is_maker", lambda volume, node, _state_id: node == volume.nodes[0]


def one_replica_admits_at_once(_world):
    """A volume that starts on one replica takes clients during its creation."""
    settings_on = keys.settings_on

    def opened(node, volume, **options):
        found = settings_on(node, volume, **options)
        return replace(found, is_creating=False) if volume.lacks_second else found

    yield keys, "settings_on", opened


def second_waits_for_its_node(_world):
    """No other node takes the place of a second replica that never had data."""
    yield rebuilding, "find_second", lambda *_arguments: None


def copies_are_ranked_by_their_label(_world):
    """An undelete prefers an `older` copy to an `unknown` one, and looks at no lineage."""

    def rank(copy):
        return list(Worth).index(copy.kept.worth), -copy.kept.counter

    yield kept_copies, "ranked", lambda copies: sorted(copies, key=rank)
    yield kept_copies, "covers", lambda _one, _other: True


def purge_takes_any_id(_world):
    """The id in a row of the wastebasket erases the live volume."""
    yield orders, "require_purgeable", lambda _view, _volume: None


def adoption_continues_the_backups(_world):
    """A blank volume backs up into the fork that has the data."""
    yield Placement, "first_line", lambda _placement, _generation_id: FIRST_LINE


def advice_knows_only_the_pair(_world):
    """For a volume that no node serves, `list` shows one replica's own step."""
    yield recovery, "advise", lambda _view, _volume: None


def silence_ends_a_move(_world):
    """A node that is down counts as one that has got its data."""
    of_filling = effects._of_filling

    def if_up(view, volume, replica):
        return of_filling(view, volume, replica) if view.is_up(replica.node) else ()

    yield effects, "_of_filling", if_up


def member_leaves_like_a_follower(_world):
    """A secondary is excluded and retired without an exchange."""
    decide = third_replica.decide

    def without_secondary(view, volume, primary, random_id):
        report = changed_report(primary.report, members=primary.report.three.members[:1])
        return decide(view, volume, replace(primary, report=report), random_id)

    yield third_replica, "decide", without_secondary


def shrink_keeps_the_dead(_world):
    """A change to two replicas removes one that is in sync, although another is dead."""
    shrink = third_replica._shrink

    def without_a_live_one(view, volume, primary):
        in_sync = primary.report.three.in_sync
        if len(in_sync) == 2 and not volume.excluded:
            return replace(volume, excluded=in_sync[-1])
        return shrink(view, volume, primary)

    yield third_replica, "_shrink", without_a_live_one


def drain_only_switches(_world):
    """A drained node stays the secondary of three replicas, as it does in a pair."""
    due = handovers.due

    def no_exchange(view, volume, node, report):
        found = due(view, volume, node, report)
        is_needed = volume and (volume.move or volume.relocation or volume.is_shrinking)
        return found if is_needed or isinstance(found, handovers.Switch) else None

    def as_in_a_pair(_view, _volume, node, own):
        return [effects.Lag(node, "it serves")] if own.is_serving else []

    yield handovers, "due", no_exchange
    yield effects, "_of_stepping_aside", as_in_a_pair


def pair_in_sync_is_success(_world):
    """A request for three replicas does not wait for the third."""
    yield effects, "_of_joining", lambda *_arguments: ()


def third_is_never_rebuilt(_world):
    """A volume that still has two of its three replicas counts as whole."""
    yield third_replica, "_is_lost", lambda *_arguments: False


def rename_is_not_stored(_world):
    """After a crash, a node no longer knows that a replica's files may have the old name."""
    save = stored.save

    def without_file_names(state_dir, found):
        save(state_dir, replace(found, file_names={}))

    without_file_names.__name__ = "save"
    yield stored, "save", without_file_names


def rename_admits_clients(_world):
    """The primary takes new clients between the check and the write of the new name."""
    yield removal, "vacated", lambda _volumes, _name: contextlib.nullcontext()


def new_name_is_success(_world):
    """A rename does not wait for the replicas."""
    yield effects, "of_rename", lambda _view, _volume: ()


def period_weakens_nothing(_world):
    """A shorter period of backups has no preview, and does not wait for a day."""
    yield retention, "adds_backups", lambda _new_every_s, _old_every_s: False


def restore_settles_every_volume(_world):
    """`restore --all` gives a volume that is in service its backup's settings again."""
    yield ClusterRestore, "_is_untouched", lambda *_arguments: True


def origin_is_deleted_first(_world):
    """An undelete takes a volume for newer than the one of which it is a copy."""
    yield chronology, "_was_free_only_after", lambda _volume, _name: True


def snapshot_is_known_by_name(_world):
    """A clone counts as done if its snapshot had the same name."""
    yield orders, "_has_same_source", lambda old, creation: old.source == creation.source


def standby_is_not_recorded(_world):
    """Only its replicas know that a volume is a standby."""
    yield standbys, "of_status", lambda _status: None


def kept_copy_expires_early(_world):
    """A wastebasket erases after an hour what the preview has said that it keeps for a day."""
    yield Wastebasket, "_keep_s", 3600


def only_the_promises_count(_world):
    yield ClusterView, "has_free_space", lambda *_arguments: True


def no_disk_is_warned_about(_world):
    yield shortage, "warning_of", lambda *_arguments: None


def reserve_returns_at_once(_world):
    yield disks, "FREE_SHARE_MIN", 0


def daemon_ends_the_creation(_world):
    """An import passes for a clone. The lack of its source does not undo it."""
    yield VolumeEntry, "awaited_image", ""
    require_source_here = clones.require_source_here

    def only_for_clones(catalogue, entry, node):
        if entry.source_id:
            require_source_here(catalogue, entry, node)

    yield clones, "require_source_here", only_for_clones


def abandoned_import_stays(_world):
    yield imports, "ABANDONED_S", float("inf")


def snapshot_goes_during_its_copy(_world):
    yield temporaries, "may_be_copied", lambda _copy, _snapshot_id: False


def local_clone_is_never_copied(_world):
    yield duty_decision, "has_copy", lambda entry, _status: entry.creation.is_local


def third_replica_is_overlooked(_world):
    """A volume counts as lost when its first two replicas are."""
    of_volume = survivors.of_volume

    def of_two(view, volume):
        return [each for each in of_volume(view, volume) if each.replica in volume.replicas[:2]]

    yield survivors, "of_volume", of_two


def undelete_makes_a_pair(_world):
    """An undeleted volume gets no third replica."""
    yield undeleting, "_with_third_replica", lambda _view, pair, *_arguments: (pair, [])


def one_join_ends_a_forced_promotion(_world):
    """A file without metadata is overwritten as soon as the forced primary has a secondary."""
    yield replica, "is_forced", lambda record: is_forced(record.with_peer_name(""))


def group_changes_while_mounted(_world):
    yield group_requests, "require_unmounted", lambda *_arguments: None


def group_takes_a_volume_in_use(_world):
    yield group_requests, "require_unused", lambda *_arguments: None


def group_starts_on_any_fork(_world):
    yield group_start, "judge_fork", lambda *_arguments: None


def group_returns_to_former_volumes(_world):
    yield groups, "may_return", lambda *_lists: True


def group_overlooks_a_rollback(_world):
    def line_of(status):
        return status["line"]["id"] if "line" in status else ""

    yield group, "fork_of", line_of
    yield reporting, "fork_of", line_of


OF_NAMES = {
    period_weakens_nothing: {"announced"},
    restore_settles_every_volume: {"bystander"},
    origin_is_deleted_first: {"bytes"},
    snapshot_is_known_by_name: {"bytes"},
    standby_is_not_recorded: {"standby"},
    kept_copy_expires_early: {"announced"},
}
OF_RENAMES = {
    rename_is_not_stored: {"files-follow"},
    rename_admits_clients: {"in-use"},
    new_name_is_success: {"success"},
}
OF_THREE_REPLICAS = {
    member_leaves_like_a_follower: {"member"},
    shrink_keeps_the_dead: {"two-copies"},
    drain_only_switches: {"drained"},
    pair_in_sync_is_success: {"success"},
    third_is_never_rebuilt: {"redundant"},
}
OF_BAD_DAYS = {
    copies_are_ranked_by_their_label: {"newest"},
    purge_takes_any_id: {"confirmed"},
    adoption_continues_the_backups: {"backups"},
    advice_knows_only_the_pair: {"advice-ends", "newest"},
    silence_ends_a_move: {"success"},
}
OF_THREE_BAD_DAYS = {
    third_replica_is_overlooked: {"newest"},
    undelete_makes_a_pair: {"redundant"},
    one_join_ends_a_forced_promotion: {"kept"},
}
OF_IMAGES = {
    daemon_ends_the_creation: {"whole", "finished"},
    abandoned_import_stays: {"removed"},
    snapshot_goes_during_its_copy: {"source"},
    local_clone_is_never_copied: {"whole"},
}
OF_GROUPS = {
    group_changes_while_mounted: {"group"},
    group_takes_a_volume_in_use: {"guest"},
    group_starts_on_any_fork: {"forced"},
    group_returns_to_former_volumes: {"final"},
    group_overlooks_a_rollback: {"forced"},
}
OF_FULL_DISKS = {
    only_the_promises_count: {"space"},
    no_disk_is_warned_about: {"warned"},
    reserve_returns_at_once: {"reserve"},
}
OF_STORMS = {
    undo_trusts_the_flag: {"ordered"},
    adoption_asks_no_node: {"one-primary", "current", "kept"},
    tombstone_comes_first: {"in-use"},
    replicas_meet_by_name: {"identity"},
    proof_is_from_the_retirement: {"kept"},
    only_a_failed_disk_is_lost: {"redundant"},
    switch_is_repeated_on_a_timer: {"undisturbed"},
    no_wait_ends: {"wait-ends"},
    horizon_asks_no_node: {"horizon"},
    strays_are_volumes: {"horizon"},
    nothing_is_forgotten: {"bounded"},
    maker_is_known_by_name: {"created-once"},
    one_replica_admits_at_once: {"final"},
    second_waits_for_its_node: {"second"},
}
#: By the kind of run in which they are hunted.
BY_KIND = {
    "storm": OF_STORMS,
    "bad-day": OF_BAD_DAYS,
    "three": OF_THREE_REPLICAS,
    "three-bad-day": OF_THREE_BAD_DAYS,
    "images": OF_IMAGES,
    "rename": OF_RENAMES,
    "groups": OF_GROUPS,
    "full-disks": OF_FULL_DISKS,
    "names": OF_NAMES,
}
MUTANTS = {mutant: rules for each in BY_KIND.values() for mutant, rules in each.items()}
