"""A release's own programs: its examples, its manual's snippets, its public-API tests and the specs that it accepted.

`record_programs.py` stores them, and `../test_old_programs.py` runs them against the current code. They run in a
pytest session and folder of their own, because their packages `tests` and `examples` have the names of today's. The
files of this folder that are copied there therefore import nothing from `tests`.
"""
