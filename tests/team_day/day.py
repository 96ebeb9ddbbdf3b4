"""The course of the day. `__main__` starts this module inside the namespaces."""

import os
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from threading import Thread

import psutil

from tests.support.ray_environment import make_ray_home
from tests.support.standin.processes import PATHS
from tests.team_day.checks import FINAL_CHECKS, check_nodes, check_result
from tests.team_day.fast_controller import SPEED
from tests.team_day.incidents import INCIDENTS
from tests.team_day.leftovers import check_leftovers, take_inventory
from tests.team_day.report import Report, wait_for
from tests.team_day.services import Services
from tests.team_day.team import Team

RUN_SHARES = (4 / 24, 10 / 24)
"""A run works for four to ten hours of the day, but ends about OVERTIME_S after the day at the latest."""

GAP_S = 15  # between two submissions
OVERTIME_S = 120
SHORTEST_S = 60
DRAIN_S = 480
POLL_S = 3
PROGRESS_S = 60


class Day:
    def __init__(self, team, length_s):
        self._team = team
        self._report = team.report
        self._length_s = length_s
        self._began_s = time.monotonic()
        self._progress_s = 0.0

    @property
    def elapsed_s(self):
        return time.monotonic() - self._began_s

    def work(self):
        """Submit runs until the day and its incidents are over."""
        random = Random(0)
        incidents = Thread(target=self._cause_incidents, daemon=True)
        incidents.start()
        due_s = 0.0
        while self.elapsed_s < self._length_s or incidents.is_alive():
            self._watch()
            if self.elapsed_s < due_s:
                continue
            due_s = self.elapsed_s + GAP_S
            left_s = self._length_s + random.uniform(0, OVERTIME_S) - self.elapsed_s
            seconds = max(SHORTEST_S, min(left_s, self._length_s * random.uniform(*RUN_SHARES)))
            with self._report.catch_errors("a submission"):
                self._team.submit_next(int(seconds))

    def drain(self):
        self._report.log("the users go home")
        closed_s = self.elapsed_s
        while self._team.list_unfinished() and self.elapsed_s < closed_s + DRAIN_S:
            self._watch()
        self._report.figures["Day"] = f"{closed_s / 60:.1f} min, or {closed_s * SPEED / 3600:.1f} h for the controller"
        self._report.figures["Time until the last run ended"] = f"{self.elapsed_s - closed_s:.0f} s"
        for name in self._team.list_unfinished():
            with self._report.catch_errors(name):
                run = self._team.client.run(name)
                self._report.expect(False, f"{name} is still {run.status} at {run.extent}: {run.why}")
                self._team.client.cancel(name)

    def _cause_incidents(self):
        for share, incident in INCIDENTS.items():
            time.sleep(max(0.0, share * self._length_s - self.elapsed_s))
            self._report.log(f"INCIDENT: {incident.__name__}")
            with self._report.catch_errors(incident.__name__):
                incident(self._team)

    def _watch(self):
        time.sleep(POLL_S)
        team = self._team
        with team.lock, self._report.catch_errors("watching the queue"):
            if not self._report.expect(team.services.controllers[-1].poll() is None, "the controller exited by itself"):
                team.services.start_controller()
            for run in team.collect_finished():
                with self._report.catch_errors(run.run):
                    check_result(team, run)
            check_nodes(team)
            if self.elapsed_s > self._progress_s + PROGRESS_S:
                self._progress_s = self.elapsed_s
                statuses = Counter(run.status for run in [*team.client.runs(), *team.finished.values()])
                counts = ", ".join(f"{count} {status}" for status, count in statuses.items())
                load = f"{count_cpu_s():.0f} CPU-s so far, load {os.getloadavg()[0]:.1f}"
                self._report.log(f"hour {self.elapsed_s * SPEED / 3600:.1f}: {counts}; {load}")


def count_cpu_s():
    """Return the CPU time of the day's processes, including the ended ones that a parent has waited for."""
    total_s = 0.0
    for process in psutil.process_iter():
        with suppress(psutil.NoSuchProcess):
            total_s += sum(process.cpu_times()[:4])
    return total_s


def run_day(services, report, length_s):
    without_controller = take_inventory()
    services.start_controller()
    team = Team(services, report)
    wait_for(lambda: {node.state for node in team.client.nodes()} == {"ready"}, DRAIN_S)
    without_runs = take_inventory()
    report.figures["Runs with their known result"] = 0
    day = Day(team, length_s)
    day.work()
    day.drain()
    for check in FINAL_CHECKS:
        with report.catch_errors(check.__name__):
            check(team)
    check_leftovers(report, without_runs, "after the last run")
    services.controllers[-1].send_signal(signal.SIGTERM)
    check_leftovers(report, without_controller, "after the controller's exit")


def weigh_session():
    """Linux divides the cores among sessions. Each worker has one, but all of Ray shares this one, and would starve."""
    os.setsid()
    with suppress(OSError):
        Path("/proc/self/autogroup").write_text("-10")


def main(folder, minutes):
    weigh_session()
    report = Report(folder / "report.txt")
    make_ray_home(folder / "home")
    sys.path += PATHS  # every fork server gets the simulated GPU
    os.environ["PYTHONPATH"] = os.pathsep.join(PATHS)
    with report.catch_errors("the day"), ExitStack() as stack:
        services = Services(folder, stack)
        report.log("Ray, PostgreSQL and MLflow are up")
        run_day(services, report, 60 * minutes)
    report.print_summary()
    return 1 if report.violations else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), int(sys.argv[2])))
