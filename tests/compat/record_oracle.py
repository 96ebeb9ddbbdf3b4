"""Record what the replay of a release's stored runs shows, as `releases/RELEASE/oracle.json.xz`.

Commit 9adc1d9ca is the last one that replays the runs of every release, so this file needs that commit's code:

    cd CHECKOUT_OF_9adc1d9ca && PYTHONPATH=. .venv/bin/python PATH/TO/record_oracle.py RELEASE

The runs of 06598dc are replayed by that release's own code. Never record an oracle again to make a test pass.
"""

import json
import lzma
import sys
import tarfile
from contextlib import chdir, suppress
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory

FIRST = "06598dc"
RELEASES = Path(__file__).parent.absolute() / "releases"
PREDICTED_SAMPLES = 3


def list_run_folders():
    """Return every run and stage below the working directory."""
    return sorted(journal.parent for journal in Path().rglob("journal") if journal.is_dir())


def describe_batches(batches):
    """Return the rows, closed rounds and changes of workers in (event batch, actions) pairs, each after its number."""
    found = {"batches": 0, "rows": [], "closed": [], "workers": [], "leased": [], "step_ends": []}
    for number, (batch, actions) in enumerate(batches, start=1):
        timed = getattr(actions, "time_rows", lambda now_s, rows=actions.rows: [(now_s, row) for row in rows])
        found["batches"] = number
        found["rows"] += [[number, time_s, row.step, dict(row.metrics)] for time_s, row in timed(batch.now_s)]
        for name in ("closed", "leased", "step_ends"):
            found[name] += [[number, *item] for item in getattr(actions, name, ())]
        changes = [event for event in batch.events if type(event).__name__ in ("Joined", "Left")]
        found["workers"] += [[number, batch.now_s, type(event).__name__, event.worker] for event in changes]
    return found


def describe_statistics(summary):
    """Return the counts that the views take from the work items."""
    workers = {worker.worker: [worker.answered, worker.late, worker.failed] for worker in summary.workers}
    return {"rounds": summary.rounds, "useful": summary.useful, "done": summary.done, "workers": workers}


def describe_trace(recorded):
    """Return what `simulate --trace` takes from a training: each step's loss, and each worker's gradient times."""
    times_s = recorded.timings.gradients_s
    totals = {worker: [len(times_s[worker]), sum(times_s[worker])] for worker in sorted(times_s)}
    return {"losses": [step.loss for step in recorded.watch.steps], "gradients": totals}


def replay_first_release(folder):
    """Describe a run with the code of 06598dc."""
    from orchestrator.assemble import core_of
    from orchestrator.recorded_run import read_run
    from orchestrator.replay import actions_of
    from orchestrator.verbs.searched import _model_of, course_of, rows_of

    run = read_run(folder)
    if run.spec.then:
        return {}
    core = core_of(run.spec)
    found = describe_batches(actions_of(core, run.journal.records()))
    if search := run.spec.search:
        table = core.strategy.table
        found["trials"] = [asdict(row) for row in rows_of(table, search.keep, course_of(run.spec))]
        found["saved"] = {
            kept.trial: [kept.weights, _model_of(search, kept.config)] for kept in table.best(search.keep)
        }
    return found


def replay(folder):
    """Describe a run of any later release."""
    import msgspec

    from ripieno.orchestrator.engine.storage.run_folder import RunFolder
    from ripieno.orchestrator.errors import RunFailed
    from ripieno.orchestrator.runs.replay.journal_replay import build_replay_core, replay_actions
    from ripieno.orchestrator.runs.replay.stored_run_reader import read_run
    from ripieno.orchestrator.runs.simulation.recorded_timings import read_recorded_run
    from ripieno.orchestrator.runs.statistics.run_statistics import Summary
    from ripieno.orchestrator.runtime.models.stored_trials import read_stored_trials

    run = read_run(folder)
    if run.spec.then:
        return {}
    batches = []
    summary = Summary()
    with suppress(RunFailed):
        for pair in replay_actions(build_replay_core(run.spec, run.files), run.journal.records(), run.started.code):
            batches.append(pair)
            summary.observe(*pair)
    found = describe_batches(batches) | {"statistics": describe_statistics(summary)}
    if run.spec.train and run.spec.train.late != "interrupt" and found["closed"]:
        found["trace"] = describe_trace(read_recorded_run(folder, run.spec))
    if run.spec.search:
        stored = read_stored_trials(RunFolder(folder))
        curves = {number: msgspec.msgpack.decode(points) for number, points in stored.log.points.items()}
        found["trials"] = [asdict(row) | {"points": curves[row.trial]} for row in stored.rows]
        found["saved"] = stored.log.saved
    return found


def read_results(folder):
    """Return what `show --json` prints, a search's best configuration, and the outputs of the run's model."""
    import torch

    import ripieno
    from ripieno.orchestrator.errors import RunFailed, UnsupportedRelease
    from ripieno.orchestrator.runs.replay.stored_run_reader import read_run
    from tests.compat.stored_releases import read_json

    name, state = folder.name, str(folder.parent)
    found = {"show": read_json("show", name, "--state", state)}
    spec = read_run(folder).spec
    outcome = json.loads((folder / "outcome.json").read_text()) if (folder / "outcome.json").exists() else {}
    if spec.search and not spec.then:
        try:
            result = ripieno.SearchResult.load(name, state=state, so_far=True)
            found["best"] = {"config": result.best_config, "value": result.best_value}
        except (KeyError, RunFailed, UnsupportedRelease) as error:
            found["best"] = {"error": type(error).__name__}
            if chosen := outcome.get("tags", {}).get("ripieno.chosen"):
                found["best"]["config"] = json.loads(chosen)
    if outcome.get("model_file") and str(spec.task).startswith("compat_task:"):
        model = ripieno.load(name, state=state)
        inputs, _ = sys.modules["compat_task"].Tiny().data(ripieno.Split.TEST)[:PREDICTED_SAMPLES]
        with torch.no_grad():
            found["predictions"] = model(inputs).tolist()
    return found


def record(release, work):
    """Return the description of each run, by its path in the recording."""
    from tests.compat.release_installation import install_release

    if release == FIRST:
        with TemporaryDirectory() as folder:
            install_release(FIRST, Path(folder)).run(RELEASES.parent / "record_oracle.py", "replayed.json", cwd=work)
        replayed = json.loads(Path("replayed.json").read_text())
    else:
        replayed = {str(folder): replay(folder) for folder in list_run_folders()}
    return {str(folder): replayed[str(folder)] | read_results(folder) for folder in list_run_folders()}


def main(argument):
    if argument.endswith(".json"):  # inside the first release
        Path(argument).write_text(json.dumps({str(run): replay_first_release(run) for run in list_run_folders()}))
        return
    with TemporaryDirectory() as work, chdir(work):
        with tarfile.open(RELEASES / argument / "runs.tar.xz") as packed:
            packed.extractall(work, filter="data")
        sys.path.append(work)
        text = json.dumps(record(argument, work), separators=(",", ":")).replace(work, "{project}")
    (RELEASES / argument / "oracle.json.xz").write_bytes(lzma.compress(text.encode(), preset=9 | lzma.PRESET_EXTREME))


if __name__ == "__main__":
    main(sys.argv[1])
