"""A trial with `aggregation: flower`: the project's ServerApp trains, and the result is scored like any other."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from ripieno.orchestrator.engine.core.messages import Ref
from ripieno.orchestrator.federate.flower.simulation.project_session import ProjectSession
from ripieno.orchestrator.federate.flower.simulation.reports import ProjectSettings
from ripieno.orchestrator.federate.strategy.synchronous_rounds import Federation
from ripieno.orchestrator.runtime.workers.isolated_process import IdleProcesses
from ripieno.orchestrator.search.federated.trial_simulation import Simulation
from ripieno.orchestrator.search.strategy.trial_records import WROTE
from ripieno.trainers import Tensors, fingerprint
from ripieno.trainers.operations.federate import client_state
from ripieno.trainers.tasks.flower import flower_task
from ripieno.trainers.tasks.flower.app_project import find_project
from ripieno.trainers.tasks.flower.array_module import read_arrays
from ripieno.trainers.tensors.safetensors_encoding import wrap_bytes

WEIGHTS = Ref("flower.weights")
CHECKSUMS = Ref("flower.checksums")

_idle = IdleProcesses[ProjectSession]()


class FlowerServerSimulation(Simulation):
    """Copies the project's global model and client states into the strategy, which only evaluates them."""

    strategy: Federation

    def run_until(self, rounds: int) -> None:
        """Let the project train until this round. Raises WorkFailed."""
        state = self.strategy.state
        session = _idle.take(self._identify()) or self._start_project()
        self.values[WEIGHTS] = self._advance(session, rounds)
        state.versions.weights = WEIGHTS
        state.versions.number = rounds
        report = session.report
        state.excluded = report.activity.failures
        self._trained = report.activity.trained
        self.progress.traffic = report.activity.traffic_bytes
        self.metrics = {WROTE + path: 1.0 for path in report.written}
        if rounds < self.strategy.settings.rounds.rounds:
            _idle.keep(self._identify(), session)
            return
        if rounds == report.total_rounds:  # the project may still save its own results
            session.advance()
        session.require_working_clients()
        session.close()

    def count_trained(self) -> int:
        return self._trained

    def _identify(self) -> tuple[int, str]:
        return self.strategy.state.versions.number, fingerprint(self.values.get(WEIGHTS, {}))

    def _start_project(self) -> ProjectSession:
        """Start the project, and repeat the rounds of earlier segments."""
        settings = self.strategy.settings
        model: Mapping[str, Any] = settings.model
        folder = find_project(type(self._context.task).__module__).folder
        run_config = model.get("run_config") or {}
        session = ProjectSession(
            ProjectSettings(str(folder), settings.population, run_config, settings.seed, reports_states=True)
        )
        finished, weights = self._identify()
        if finished and fingerprint(self._advance(session, finished)) != weights:  # earlier releases kept no checksums
            raise session.fail_repetition()
        return session

    def _advance(self, session: ProjectSession, rounds: int) -> Tensors:
        """Return the global model after this round."""
        while session.report.round < rounds:
            if session.report.is_finished:
                raise session.fail(
                    f"the ServerApp's strategy ended after {session.report.round} rounds, but federate.rounds is "
                    f"{self.strategy.settings.rounds.rounds}. Set the project's rounds in federate.model.run_config"
                )
            session.advance()
            if not session.report.is_finished:
                self._compare_round(session)
            for client, encoded in session.report.states.items():
                ref = Ref(f"{client}.{client_state.OWN}")
                self.strategy.state.personal[str(client)] = ref
                self.values[ref] = {client_state.STATE + flower_task.STATE: wrap_bytes(encoded)}
            self._require_room()
        return self._convert_weights(session)

    def _compare_round(self, session: ProjectSession) -> None:
        """Keep the checksum of a new round, and require it of a repeated one."""
        known = {str(session.report.round): torch.tensor([session.checksum]), **self.values.get(CHECKSUMS, {})}
        self.values[CHECKSUMS] = known
        session.require_checksum(int(known[str(session.report.round)]))

    def _convert_weights(self, session: ProjectSession) -> Tensors:
        """Return the project's arrays as weights of the task's model, matched by name or else by position."""
        model = self._context.model(self.strategy.settings.model)
        ours = read_arrays(model.module)
        theirs = session.weights
        arrays = [theirs[name] for name in (ours if ours.keys() == theirs.keys() else theirs)]
        if [array.squeeze().shape for array in arrays] != [tensor.squeeze().shape for tensor in ours.values()]:
            raise session.fail(
                f"the ServerApp's {len(theirs)} arrays do not have the shapes of the task's {len(ours)}. Set "
                "federate.model.initial_parameters to the server's model"
            )
        pairs = zip(ours.items(), arrays, strict=True)
        return model.layout.flatten_state({name: new.reshape(old.shape).to(old.dtype) for (name, old), new in pairs})
