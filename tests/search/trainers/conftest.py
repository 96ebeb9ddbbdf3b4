from tests.support.deterministic_thread import one_deterministic_thread

__all__ = ["one_deterministic_thread"]
