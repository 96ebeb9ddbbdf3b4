"""Fixtures that the controller's tests share."""

from tests.controller.test_controller import queue
from tests.controller.test_grpc_service import controlled

__all__ = ["controlled", "queue"]
