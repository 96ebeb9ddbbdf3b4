"""A replacement for one module's `time`."""


class VirtualClock:
    """Moves by `sleep`, and by `tick_s` at each reading, for code that waits in a system call."""

    def __init__(self, tick_s=0.0, now_s=0.0):
        self.tick_s = tick_s
        self.now_s = now_s

    def monotonic(self):
        self.now_s += self.tick_s
        return self.now_s

    time = monotonic

    def sleep(self, duration_s):
        self.now_s += duration_s

    def install(self, monkeypatch, module):
        """Replace the names that a module has imported, and return this clock."""
        for name, value in {"time": self, "monotonic": self.monotonic, "sleep": self.sleep}.items():
            if hasattr(module, name):
                monkeypatch.setattr(module, name, value)
        return self
