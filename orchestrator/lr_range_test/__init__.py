"""The learning rate range test: a short run that raises the learning rate at every step until the loss diverges."""

from ripieno.orchestrator.lr_range_test.measure import RangeTestUnsupported, range_test
from ripieno.orchestrator.lr_range_test.result import RangeTestResult

__all__ = ["RangeTestResult", "RangeTestUnsupported", "range_test"]
