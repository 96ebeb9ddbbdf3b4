"""Modules that Python imports at the start of a command's script, because this folder is on its PYTHONPATH.

The script may run in another Python without Ripieno, so they import only the standard library and each other.
"""
