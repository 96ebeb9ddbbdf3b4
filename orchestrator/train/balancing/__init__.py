"""Decisions on which rank computes which part of a step's global batch.

Plans are replayed, so they must be identical on all machines. NumPy is used only for element-wise arithmetic, stable
sorts and `bincount`, which adds in order. The built-in `sum` of floats depends on Python's version; use `math.fsum`.
"""
