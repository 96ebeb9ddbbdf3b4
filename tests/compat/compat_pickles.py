"""Scripts whose stored results hold pickles of Ripieno's classes. Each function takes the name of its state folder.

While the file `pace` exists, a search waits in its third trial.
"""

import time
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import ripieno

UNTRACKED = {"enabled": False}
POINTS = [0, 1, 2, 3]


def wait_if_paced(x: int, project: Path) -> None:
    while x == POINTS[2] and (project / "pace").exists():
        (project / "reached").touch()
        time.sleep(0.1)


def score_values(project: Path, config: dict) -> dict:
    wait_if_paced(config["point"]["x"], project)
    return {"loss": config["distance"](config["point"]["x"] - 3)}


def search_values(state: str) -> None:
    space = {"point": {"x": {"choice": POINTS}}, "distance": abs}
    ripieno.search(
        partial(score_values, Path.cwd()), space, metric="loss", method="grid", state=state, tracking=UNTRACKED
    )


def score_trial(project: Path, trial) -> float:
    x = trial.suggest_int("x", 0, 3)
    wait_if_paced(x, project)
    return abs(x - 3)


def search_study(state: str) -> None:
    import optuna

    study = optuna.create_study(sampler=optuna.samplers.RandomSampler(seed=0))
    for x in POINTS:
        study.enqueue_trial({"x": x})
    ripieno.search(partial(score_trial, Path.cwd()), study=study, trials=len(POINTS), state=state, tracking=UNTRACKED)


def score_reference(config: dict, offset: int) -> None:
    import ray

    from ripieno import tune

    if config["x"] == 0:
        raise ZeroDivisionError
    tune.report({"loss": abs(config["x"] - ray.get(config["target"])) + offset})


def tune_with_ray_objects(state: str) -> None:
    import ray

    from ripieno import tune

    ray.init("local", num_cpus=2, include_dashboard=False, _node_ip_address="127.0.0.1")
    tune.Tuner(
        tune.with_parameters(score_reference, offset=10),
        param_space={"x": tune.grid_search(POINTS), "target": ray.put(3)},
        tune_config=tune.TuneConfig(
            metric="loss", mode="min", max_concurrent_trials=1, scheduler=tune.schedulers.ASHAScheduler()
        ),
        run_config=tune.RunConfig(name=Path(state).name, storage_path=str(Path(state).parent.absolute())),
    ).fit()


def build_line():
    import torch

    return torch.nn.Linear(1, 1, bias=False)


def merge_lines(state: str) -> None:
    import torch

    inputs = torch.arange(8.0)[:, None]
    with TemporaryDirectory() as folder:
        files = {f"{folder}/{slope}.pt": slope for slope in (1.0, 3.0)}
        for file, slope in files.items():
            torch.save({"weight": torch.tensor([[slope]])}, file)
        ripieno.merge([*files], build_line, (inputs, 2 * inputs), method="uniform", state=state, tracking=UNTRACKED)


def save_wrappers(folder: str) -> None:
    """Save a whole wrapped model, and training arguments as a Trainer's checkpoint holds them."""
    import torch

    from ripieno.distributed import BackupWorkers, init_process_group
    from ripieno.huggingface import BackupWorkersArguments

    init_process_group()
    line = build_line()
    torch.nn.init.constant_(line.weight, 2.0)
    model = BackupWorkers(line, torch.optim.SGD(line.parameters(), lr=0.1))
    arguments = BackupWorkersArguments("output", quorum="full", max_lag=3, use_cpu=True)
    if torch.distributed.get_rank() == 0:
        torch.save(model, Path(folder, "model.pt"))
        torch.save(arguments, Path(folder, "training_args.bin"))
    torch.distributed.destroy_process_group()
