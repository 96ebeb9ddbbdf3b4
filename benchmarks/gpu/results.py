"""The values of the column `result`, and the devices whose figures count."""

PASSED, MEASURED, TOO_LARGE = "passed", "measured", "too large"
FAILED, NOT_RUN = "failed", "not run"

REAL_DEVICES = ("cuda", "xpu")
"""PyTorch's own types of GPUs. Its build for AMD's uses the first."""
