"""The spec's `environment`: secrets, extra packages, and their activation."""
