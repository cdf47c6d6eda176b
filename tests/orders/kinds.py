"""The kinds of run, by the names that `--kind` takes."""

from tests.orders.bad_day import BadDay
from tests.orders.full_disks import FullDisksWorld
from tests.orders.groups import GroupsWorld
from tests.orders.images_world import ImagesWorld
from tests.orders.interrupted_move import InterruptedMove
from tests.orders.names.world import NamesWorld
from tests.orders.renames import RenameWorld, ThreeRenameWorld
from tests.orders.three_bad_day import ThreeBadDay
from tests.orders.three_world import ThreeWorld
from tests.orders.world import World

KINDS = {
    "storm": World,
    "bad-day": BadDay,
    "three": ThreeWorld,
    "three-bad-day": ThreeBadDay,
    "interrupted-move": InterruptedMove,
    "images": ImagesWorld,
    "rename": RenameWorld,
    "three-rename": ThreeRenameWorld,
    "groups": GroupsWorld,
    "full-disks": FullDisksWorld,
    "names": NamesWorld,
}
