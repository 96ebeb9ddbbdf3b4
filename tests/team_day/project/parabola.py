"""The objective of the searches."""

from settings import FACTOR
from work import work


def objective(config):
    work(config["run"], config["trial_s"])
    return {"loss": FACTOR * (config["x"] - 0.75) ** 2}
