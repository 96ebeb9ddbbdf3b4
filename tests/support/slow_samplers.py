"""A gate between processes, and an Optuna sampler and storage that wait at it."""

import time

import optuna

PATIENCE_S = 60


class Gate:
    """Holds a slow call until a trial has taken three steps. Its flags are files."""

    def __init__(self, folder):
        self.folder = folder

    def has(self, flag):
        return (self.folder / flag).exists()

    def set(self, *flags):
        for flag in flags:
            (self.folder / flag).touch()

    def enter(self):
        self.set("entered")
        self._await("open")
        self.set("passed")

    def open_after(self, take_step):
        self._await("entered")
        for step in (1, 2, 3):
            take_step(step)
        self.set("open")

    def _await(self, flag):
        deadline_s = time.monotonic() + PATIENCE_S
        while not self.has(flag):
            assert time.monotonic() < deadline_s, f"the gate was never {flag}"
            time.sleep(0.01)


class GatedSampler(optuna.samplers.TPESampler):
    """Its method `slow` waits in trial 1, which violates its constraint."""

    def __init__(self, gate, slow):
        super().__init__(seed=0, constraints_func=lambda trial: [float(trial.number == 1)])
        self.gate = gate
        self.slow = slow

    def before_trial(self, study, trial):
        self._enter("before_trial", trial)

    def sample_independent(self, study, trial, *parameter):
        self._enter("sample_independent", trial)
        return super().sample_independent(study, trial, *parameter)

    def after_trial(self, study, trial, *end):
        self._enter("after_trial", trial)
        super().after_trial(study, trial, *end)

    def _enter(self, method, trial):
        if (method, trial.number) == (self.slow, 1):
            self.gate.enter()


class GatedStorage(optuna.storages.InMemoryStorage):
    def __init__(self, gate):
        super().__init__()
        self.gate = gate

    def set_trial_intermediate_value(self, *arguments):
        self.gate.enter()
        super().set_trial_intermediate_value(*arguments)
