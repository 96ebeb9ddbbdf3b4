"""Evaluations that cover every row, whichever ranks are present."""
