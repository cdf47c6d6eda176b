"""`repl-warden`: it moves the pods of a dead node, and lets a drain wait."""
