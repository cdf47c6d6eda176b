"""What an operator does about each code. `repl.api.codes` joins it with the code's meaning.

Each module of this package is one topic, and has a table `REMEDIES` from code to text. A code that
is both an error and an event has one remedy. A module may also have a table `PROBLEMS`, with the
meaning of each code that occurs only in the status.
"""

NOTHING = "Nothing needs to be done."
