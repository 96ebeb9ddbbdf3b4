"""The simulated cluster of `ripieno controller simulate`, of the scheduling benchmarks and of the tests."""
