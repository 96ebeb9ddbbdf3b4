"""A user's project. Each case runs in a copy of this package, so its modules import each other relatively."""
