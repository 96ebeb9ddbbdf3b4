"""Run the components of the installed examples/plugin and print the results as JSON. Argument: FOLDER."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

from ripieno import simulate
from ripieno.orchestrator.engine.core.messages import DecisionRecord
from ripieno.orchestrator.records.stored_outcomes import read_decisions
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import Spec, SpecInvalid
from tests.support.digits_runs import digits_spec, make_virtual_opener

SECTIONS: dict[str, dict[str, Any]] = {
    "train": {"workers": 4, "epochs": 0.2, "quorum": {"half": {"more": 1}}},
    "federate": {"workers": 4, "clients": 4, "rounds": 1, "quorum": "half", "aggregation": {"halfway": {"share": 0.5}}},
    "search": {
        "workers": 2,
        "trials": 2,
        "epochs": 0.2,
        "confirm": None,
        "space": {"optimizer.lr": {"log": [0.1, 1.0]}},
        "method": {"elsewhere": {"away": 2}},
    },
    "merge": {
        "workers": 2,
        "parents": {"count": 3, "start_epochs": 0.2, "epochs": 0.2},
        "method": {"middle": {"part": [0.5, 1.0]}},
    },
}
WRONG: dict[str, dict[str, Any]] = {
    "train": {"workers": 4, "quorum": {"half": {"more": -1}}},
    "federate": {"workers": 4, "aggregation": {"halfway": {"share": 0}}},
    "merge": {"workers": 2, "parents": {}, "method": {"middle": {"part": 2}}},
}


def main(folder: Path) -> dict[str, Any]:
    settings = digits_spec(folder).model_dump(mode="json") | {"train": None}
    specs = {verb: Spec.model_validate({**settings, verb: section}) for verb, section in SECTIONS.items()}
    ran = {verb: start(spec, open_pool=make_virtual_opener()) for verb, spec in specs.items()}
    decided = {
        verb: [one.decision for one in read_decisions(ran[verb].folder) if isinstance(one, DecisionRecord)]
        for verb in ("train", "federate")
    }
    simulated = simulate(specs["train"], latency="constant", step_seconds=0.1)
    stateful = {"workers": 2, "clients": 3, "rounds": 2, "aggregation": {"fedadmm": {"rho": 0.5}}}
    admm = start(check({**settings, "federate": stateful}), open_pool=make_virtual_opener())
    return {
        "stateful": [admm.outcome, replay(admm.folder).same],
        "outcomes": {verb: outcome.outcome for verb, outcome in ran.items()},
        "decided": {
            verb: sorted({(one.wait_for, one.why) for one in decisions}) for verb, decisions in decided.items()
        },
        "simulated": [row.quorum for row in simulated.rows if row.chosen],
        "refused": [_refused({**settings, verb: section}) for verb, section in WRONG.items()],
    }


def _refused(spec: dict[str, Any]) -> str:
    try:
        check(spec)
    except SpecInvalid as invalid:
        return str(invalid)
    return ""


if __name__ == "__main__":
    print(json.dumps(main(Path(sys.argv[1]))))
