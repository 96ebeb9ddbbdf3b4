"""Three users, who submit runs from their own project folders with the command line."""

import json
import shutil
from itertools import count, cycle
from pathlib import Path
from threading import RLock
from typing import NamedTuple

from ripieno import Client
from ripieno.orchestrator.runs.client.run_status import FINISHED_STATUSES
from tests.support.forked_command import start_command
from tests.team_day.services import GPUS, NODES
from tests.team_day.workloads import KINDS, MOST_GPUS, Workload

LOCAL_USER = "ann"
"""Works on the controller's machine, where a command would execute the edited files. The others upload their code."""

HABITS = {
    "ann": ("task", "search", "federation"),
    "ben": ("command", "script", "search", "task", "command", "federation"),
    "eve": ("federation", "command", "task", "script", "search", "command"),
}
IN_FLIGHT = 3  # per user
SUBMIT_S = 300


class Submission(NamedTuple):
    """A submitted run. One that is meant to fail has no workload."""

    user: str
    kind: str
    workload: Workload | None


class Team:
    """The users, and what they know of their runs.

    Attributes:
        lock: Held during a submission, an edit and the controller's absence.
        broken_nodes: The nodes that may leave service.
        cordoned_nodes: Those that must stay out of it.
    """

    def __init__(self, services, report):
        self.services = services
        self.report = report
        self.folder = services.folder
        self.client = Client(services.state)
        self.lock = RLock()
        self.factor = 2
        self.submissions = {}
        self.finished = {}
        self.broken_nodes = set()
        self.cordoned_nodes = set()
        self._numbers = count(1)
        self._kinds = {user: cycle(kinds) for user, kinds in HABITS.items()}
        variables = ["TEAM_DAY*", "BREAKABLE_GPUS"]
        self.client.set_policy({"isolation": {"write_paths": [self.folder], "variables": variables}})
        for user in HABITS:
            shutil.copytree(Path(__file__).with_name("project"), self.folder / user)
            if user != LOCAL_USER:
                self.client.admit(user).write(self.folder / f"{user}.json")

    def list_unfinished(self):
        return [run for run in list(self.submissions) if run not in self.finished]

    def submit_next(self, seconds):
        """Let the user with the fewest unfinished runs submit one of this length, unless all have enough.

        The team asks for no more GPUs than the healthy cluster has, so that only an incident delays a run.
        """
        unfinished = [self.submissions[run] for run in self.list_unfinished()]
        spare_gpus = GPUS * len(NODES) - sum(MOST_GPUS.get(submission.kind, 0) for submission in unfinished)
        owners = [submission.user for submission in unfinished]
        user = min(HABITS, key=owners.count)
        if owners.count(user) < IN_FLIGHT and spare_gpus >= max(MOST_GPUS.values()):
            kind = next(self._kinds[user])
            run = f"{user}-{next(self._numbers):03}-{kind}"
            with self.lock:
                workload = KINDS[kind](run, seconds, self.factor)
                self.submit(run, workload.spec, Submission(user, kind, workload))

    def submit(self, run, spec, submission):
        user = submission.user
        spec = {**spec, "times": {"heartbeat_s": 10}}  # the machine is busy
        if user == LOCAL_USER:
            spec["state"] = str(self.services.state)
            environment = {"LOGNAME": user}
        else:
            environment = {"RIPIENO_ACCESS": str(self.folder / f"{user}.json")}
        words = ["submit", "spec.json", "--name", run, "--detach"]
        output = self.folder / "submissions" / run
        with self.lock:
            (self.folder / user / "spec.json").write_text(json.dumps(spec))
            with start_command(*words, output=output, folder=self.folder / user, environment=environment) as command:
                assert command.wait(SUBMIT_S) == 0, command.read_output()
            self.submissions[run] = submission
        self.report.log(f"{run} is submitted")

    def collect_finished(self):
        """Return the runs that have finished since the last call."""
        runs = [run for run in self.client.describe(self.list_unfinished()) if run.status in FINISHED_STATUSES]
        self.finished.update({run.run: run for run in runs})
        return runs
