"""The pair that most tests of snapshots begin with."""

import pytest

from tests.e2e.snapshots.steps import SIZE_BYTES
from tests.support.daemon import VolumeSpec
from tests.support.pair import Pair


@pytest.fixture
def served(request):
    """A pair in sync whose primary is alpha. The parameter has further lines for the volume."""
    with Pair.make((VolumeSpec("r0", SIZE_BYTES, getattr(request, "param", ())),)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        yield pair
