"""The learning rate range test: a short run that raises the learning rate at every step until the loss diverges."""

from ripieno.orchestrator.lr_range_test.measure import RangeTestResult, RangeTestUnsupported, range_test

__all__ = ["RangeTestResult", "RangeTestUnsupported", "range_test"]
