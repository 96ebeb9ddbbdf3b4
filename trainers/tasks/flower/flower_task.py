"""The task whose clients are those of a Flower app."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from ripieno.trainers.errors import ClientStateLost, FlowerAppInvalid
from ripieno.trainers.tasks.client_place import get_client_place
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.federated_client import FederatedClient, get_federated_client
from ripieno.trainers.tasks.flower.app_project import find_project, import_from_app, read_node_config
from ripieno.trainers.tasks.flower.array_module import ArrayModule, read_arrays
from ripieno.trainers.tasks.task_base_class import Task

if TYPE_CHECKING:
    from ripieno.trainers.tasks.flower.client_app_calls import FlowerNode

STATE = "flower"
"""The entry of `FederatedClient.state` that holds `Context.state`."""


class FlowerTask(Task):
    """A federation of the unchanged clients of a Flower app.

    A spec's `task` can name the app itself. Subclass this to give the server `data` and a `loss`.
    """

    app: Any = None
    """The `ClientApp` or `client_fn`."""

    folder: Path | None = None
    """A real site's `--data`."""

    _import_path = ""  # the spec's `task`, from which a trial's process loads it again

    def model(
        self,
        initial_parameters: str = "",
        fit_config: Mapping[str, Any] | str | None = None,
        evaluate_config: Mapping[str, Any] | str | None = None,
        run_config: Mapping[str, Any] | None = None,
    ) -> nn.Module:
        """Build the global model. A `module:name` must be defined in the app's package.

        Args:
            initial_parameters: `module:name` of a model class, or of a function that returns a model, a state dict or
                arrays. The default asks the first client's `get_parameters`.
            fit_config: The config of `fit`, or `module:name` of a function of the round, such as `on_fit_config_fn`.
            evaluate_config: The same for `evaluate`.
            run_config: Overrides of `[tool.flwr.app.config]` in the app's pyproject.toml.

        Returns:
            The model, or a module that only holds the arrays.

        Raises:
            ValueError: An argument is invalid, or there are no initial parameters.
        """
        from ripieno.trainers.tasks.flower.client_app_calls import convert_arrays

        for name, config in (("fit_config", fit_config), ("evaluate_config", evaluate_config)):
            self._build_config(name, config, 1)
        node = self._make_node(0, self._compute.clients, run_config, None)
        if initial_parameters:
            initial = import_from_app(type(self).__module__, "initial_parameters", str(initial_parameters))()
        else:
            initial = node.get_parameters() if node.has_client_fn else {}
        if isinstance(initial, nn.Module):
            return initial
        if not initial:
            problem = (
                "is needed, because the app's clients have no get_parameters. Set it to your model's class, as in "
                "`model: {initial_parameters: package.module:Net}`"
            )
            raise FlowerAppInvalid("initial_parameters", problem if not initial_parameters else "returned no arrays")
        return ArrayModule(convert_arrays(initial))

    def data(self, split: Split) -> Dataset[Any]:
        """Load the server's data. The clients load their own.

        Args:
            split: The split to load.

        Returns:
            By default, no samples.
        """
        return TensorDataset(torch.empty(0))

    def fit_client(self, model: nn.Module, data: Dataset[Any]) -> tuple[Mapping[str, Tensor], int, Mapping[str, Any]]:
        """Call the client's `fit`, or the app's `train` function.

        Args:
            model: The global model.
            data: Unused.

        Returns:
            The client's weights, `num_examples` and metrics.
        """
        client, node = self._enter_node()
        config = self._build_config("fit_config", get_client_place().model.get("fit_config"), client.round)
        result = node.fit(read_arrays(model), config, client.round)
        client.state.clear()
        if (state := node.export_state()) is not None:
            client.state[STATE] = state
        return result

    def evaluate_client(self, model: nn.Module, data: Dataset[Any]) -> tuple[int, Mapping[str, Any]]:
        """Call the client's `evaluate`.

        Args:
            model: The global model.
            data: Unused.

        Returns:
            The client's `num_examples`, and its metrics with the loss.

        Raises:
            ValueError: It has changed `Context.state`, which only `fit` may do.
        """
        client, node = self._enter_node()
        config = self._build_config("evaluate_config", get_client_place().model.get("evaluate_config"), client.round)
        result = node.evaluate(read_arrays(model), config, client.round)
        state = node.export_state()
        if state is not None and not torch.equal(state, client.previous_state.get(STATE, state[:0]).cpu()):
            raise ClientStateLost(
                "the Flower app changes Context.state in evaluate, but `federate` keeps only the changes of fit. "
                "Change the state there, or run the project with its own server by `ripieno run FOLDER`"
            )
        return result

    def _enter_node(self) -> tuple[FederatedClient, FlowerNode]:
        index, population, arguments = get_client_place()
        client = get_federated_client()
        assert client is not None
        return client, self._make_node(index, population, arguments.get("run_config"), client.previous_state.get(STATE))

    def _make_node(self, index: int, population: int, overrides: Any, state: Tensor | None) -> FlowerNode:
        from ripieno.trainers.tasks.flower.client_app_calls import FlowerNode, build_node_config

        app = inspect.getattr_static(self, "app")  # a client_fn must not become a method
        if not is_flower_app(app := getattr(app, "__func__", app)):
            raise FlowerAppInvalid(f"{type(self).__name__}.app", f"is {app!r}. Set it to a ClientApp or a client_fn")
        if not isinstance(overrides, Mapping | None):
            raise FlowerAppInvalid("run_config", f"is {overrides!r}, but must be a mapping")
        node_config = build_node_config(index, population)
        if self.folder is not None:
            node_config = read_node_config(self.folder) or {**node_config, "data-path": str(self.folder)}
        run_config = find_project(type(self).__module__).build_run_config(overrides or {})
        return FlowerNode(app, index, node_config, run_config, state)

    def _build_config(self, argument: str, given: Any, round_: int) -> Mapping[str, Any]:
        config = import_from_app(type(self).__module__, argument, given)(round_) if isinstance(given, str) else given
        if not isinstance(config, Mapping | None):
            raise FlowerAppInvalid(argument, f"gives {config!r}, which is not a mapping")
        return config or {}


def is_flower_app(value: object) -> bool:
    """Return whether this is a `ClientApp` or could be a `client_fn`, without importing Flower."""
    if (module := sys.modules.get("flwr.clientapp")) is None:
        return False
    is_client_fn = inspect.isfunction(value) and len(inspect.signature(value).parameters) == 1
    return is_client_fn or isinstance(value, module.ClientApp)


def wrap_flower_app(app: object, module: str) -> type[Task]:
    """Return the task of an app that was found in `module`."""
    return type(FlowerTask.__name__, (FlowerTask,), {"app": app, "__module__": module})
