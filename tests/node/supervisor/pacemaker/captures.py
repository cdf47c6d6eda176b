"""What the tools of Pacemaker 2.1.5 printed on alpha, in a cluster of alpha, beta and witness.

The histories and node states are beta's. The resource r0 is a promotable clone.
"""

from pathlib import Path

FOLDER = Path(__file__).with_name("captured")


def captured(name, *replacements):
    """Return a captured output, after replacing the first text of each pair by the second."""
    (path,) = FOLDER.glob(f"{name}.*")
    text = path.read_text()
    for old, new in replacements:
        assert old in text, old
        text = text.replace(old, new)
    return text
