"""Fixtures that the controller's tests share."""

from tests.unit.controller.test_controller import queue
from tests.unit.controller.test_grpc_service import controlled

__all__ = ["controlled", "queue"]
