"""Objectives written for Optuna alone."""

from math import inf, nan

import optuna


def load_split():
    from sklearn.datasets import load_digits

    x, y = load_digits(return_X_y=True)
    return x[:300] / 16, y[:300], x[300:500] / 16, y[300:500]


def bowl(trial):
    x = trial.suggest_float("x", -10, 10)
    y = trial.suggest_float("y", x - 5, x + 5)
    return (x - 2) ** 2 + (y - 3) ** 2


def with_sklearn(trial):
    from sklearn.neighbors import KNeighborsClassifier
    from sklearn.svm import SVC

    if trial.suggest_categorical("family", ["svm", "neighbors"]) == "svm":
        model = SVC(C=trial.suggest_float("C", 0.01, 100, log=True))
    else:
        model = KNeighborsClassifier(trial.suggest_int("k", 1, 21, step=2))
    x, y, x_test, y_test = load_split()
    trial.set_user_attr("model", {"class": type(model).__name__, "number": trial.number})
    return model.fit(x, y).score(x_test, y_test)


def with_torch(trial):
    import torch

    torch.manual_seed(0)
    x, y, x_test, y_test = map(torch.tensor, load_split())
    model, width = torch.nn.Sequential(), 64
    for layer in range(trial.suggest_int("layers", 1, 3)):
        model.extend([torch.nn.Linear(width, width := trial.suggest_int(f"width_{layer}", 8, 64)), torch.nn.ReLU()])
    model.append(torch.nn.Linear(width, 10)).double()
    make_optimizer = getattr(torch.optim, trial.suggest_categorical("optimizer", ["Adam", "SGD"]))
    optimizer = make_optimizer(model.parameters(), lr=trial.suggest_float("lr", 0.001, 0.1, log=True))
    for epoch in range(6):
        for batch in torch.randperm(len(x)).split(50):
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
            optimizer.step()
        accuracy = (model(x_test).argmax(1) == y_test).double().mean()
        trial.report(accuracy, epoch)
        if trial.should_prune():
            raise optuna.TrialPruned
    return accuracy


def with_lightgbm(trial):
    import lightgbm

    def prune(env):
        assert trial.study.direction == optuna.study.StudyDirection.MAXIMIZE
        trial.report(env.evaluation_result_list[0][2], env.iteration)
        if trial.should_prune():
            raise optuna.TrialPruned(f"iteration {env.iteration}")

    x, y, x_test, y_test = load_split()
    params = {
        "num_leaves": trial.suggest_int("num_leaves", 2, 32, log=True),
        "feature_fraction": trial.suggest_float("feature_fraction", 0.2, 1.0, step=0.1),
        "lambda_l2": trial.suggest_float("lambda_l2", 1e-6, 10, log=True),
    }
    params |= {"objective": "binary", "metric": "auc", "verbosity": -1, "num_threads": 1}
    validation = lightgbm.Dataset(x_test, y_test % 2)
    booster = lightgbm.train(params, lightgbm.Dataset(x, y % 2), 15, [validation], callbacks=[prune])
    return (booster.predict(x_test).round() == y_test % 2).mean()


def mixed(trial):
    """Conditional parameters, pruning, a constraint, and trials that diverge."""
    x = trial.suggest_float("x", -2, 2)
    n = trial.suggest_int("n", 1, 4)
    if trial.suggest_categorical("kind", ["a", "b"]) == "b":
        x += trial.suggest_float("shift", 0.01, 1, log=True)
    trial.set_constraint("large", 0.2 - abs(x))
    trial.set_user_attr("x", x)
    for step in range(4):
        trial.report(x**2 + n / (step + 1), step)
        if trial.should_prune():
            raise optuna.TrialPruned
    return {2: nan, 4: inf}.get(trial.number, x**2 + n / 4)


def discrete(trial):
    n = trial.suggest_int("n", 1, 3)
    return n + trial.suggest_int("m", 0, 2)
