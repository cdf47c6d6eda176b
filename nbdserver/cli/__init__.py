"""The program `python -m nbdserver`."""
