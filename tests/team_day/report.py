"""The day's progress, figures and violations."""

import time
import traceback
from contextlib import contextmanager


class Report:
    def __init__(self, file):
        self._file = file
        self._began_s = time.monotonic()
        self.figures = {}
        self.violations = []

    def log(self, text):
        minutes, seconds = divmod(int(time.monotonic() - self._began_s), 60)
        self._print(f"{minutes:02}:{seconds:02} {text}")

    def expect(self, condition, violation):
        """Note the violation unless the condition holds, and return the condition."""
        if not condition and violation not in self.violations:
            self.violations.append(violation)
            self.log(f"VIOLATION: {violation}")
        return condition

    @contextmanager
    def catch_errors(self, subject):
        """Turn an exception into a violation, so that the day goes on."""
        try:
            yield
        except Exception:
            self.expect(False, f"{subject}: {traceback.format_exc(limit=-3)}")

    def print_summary(self):
        rows = [f"| {name} | {value} |" for name, value in self.figures.items()]
        self._print("\n".join(["", "| Figure | Value |", "|---|---|", *rows, ""]))
        self._print("\n- ".join([f"{len(self.violations)} violations; logs: {self._file.parent}", *self.violations]))

    def _print(self, text):
        print(text, flush=True)
        with self._file.open("a") as file:
            print(text, file=file)


def wait_for(find, timeout_s):
    """Return the first true result of `find`, or its last result after the timeout."""
    deadline_s = time.monotonic() + timeout_s
    while not (found := find()) and time.monotonic() < deadline_s:
        time.sleep(1)
    return found
