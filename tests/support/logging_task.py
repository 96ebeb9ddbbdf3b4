"""A task that prints and logs, callbacks for it, and a task with a bug."""

import os

import mlflow
import numpy as np
import torch
from mlflow import start_run
from torch import nn

import ripieno
from ripieno.data import ArrowData, digits

mlflow.set_experiment("mine")


class Logs(ripieno.Task):
    def model(self, width=10):
        mlflow.log_param("layers", 1)
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

    def data(self, split):
        print("loading", split, os.environ.get("TOKEN"))
        return digits(split)

    def loss(self, model, batch):
        loss = super().loss(model, batch)
        if model.training:
            ripieno.log_metrics({"own_loss": loss})
        return loss

    def summary(self, figures):
        with start_run():
            mlflow.log_image(np.zeros((8, 8, 3), "uint8"), "confusion.png")
            mlflow.log_metric("own_accuracy", figures["accuracy"], step=7)
        ripieno.log_image(torch.ones(1, 4, 6), "plots/white")
        ripieno.log_text(f"token {os.environ.get('TOKEN')}", "notes.txt")
        return {}


class Buggy(ripieno.Task):
    def model(self):
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

    def data(self, split):
        return digits(split)

    def loss(self, model, batch):
        if os.environ.get("BUG"):
            local_name = os.getpid()
            breakpoint()
            raise LookupError(local_name)
        return super().loss(model, batch)


class StopsAtOnce(ripieno.Callback):
    def on_evaluation(self, run, metrics):
        run.stop("good enough")

    def on_end(self, run, status, metrics):
        mlflow.set_tag("status", status)


class Misspelled(ripieno.Callback):
    def on_evaluate(self, run, metrics):
        pass


def objective(config):
    ripieno.log_text(str(config), "x.txt")
    return {"loss": config["x"]}


def log_values(config):
    ripieno.log_metrics({"grad/norm": 2 * config["x"]})
    mlflow.log_param("depth", config["x"] + 1)
    mlflow.set_tag("note", f"x is {config['x']}")
    return {"loss": config["x"]}


def log_constant_model(value, name):
    """Log a model that predicts `value`."""
    from sklearn.dummy import DummyRegressor

    model = DummyRegressor().fit([[0]], [value])
    mlflow.sklearn.log_model(model, name=name, pip_requirements=[], serialization_format="pickle")


def log_trial_model(config):
    log_constant_model(config["x"], "model")
    return {"loss": config["x"]}


class LogsModel(Buggy):
    def summary(self, figures):
        log_constant_model(1, "model")
        return {}


class Table(ripieno.Task):
    def model(self):
        return nn.Linear(1, 2)

    def data(self, split):
        return ArrowData("rows.csv", columns=(["size"], "label"), classes=("a", "b"))
