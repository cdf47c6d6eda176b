"""The lane: native code that carries ordinary requests (docs/internals/lane.md).

`_native` is built from the C files here, and is missing in an installation without a compiler.
`types` has the tuples that it exchanges with the worker. Those for the core are in
`repl/core/model/lane.py`.
"""
