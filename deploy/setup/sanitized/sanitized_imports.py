"""Makes an interpreter prefer `NAME.sanitized.so` to the ordinary module beside it."""

import sys
from importlib import machinery

_hook = machinery.FileFinder.path_hook(
    (machinery.ExtensionFileLoader, [".sanitized.so", *machinery.EXTENSION_SUFFIXES]),
    (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
    (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
)
sys.path_hooks.insert(0, _hook)
sys.path_importer_cache.clear()
