"""The built-in searchers, one per file. All are pure.

To add one, add a file, a line in `engine/components.py` and a section in the manual; the spec and the contract suite
follow from the registry. Its options are its parameters after the scope, annotated with `Meta`.
"""
