"""Deep Q-learning with experience replay: a paddle learns to catch falling balls that drift sideways."""

from copy import deepcopy

import torch
from torch import nn
from torch.nn.functional import one_hot, smooth_l1_loss
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

from ripieno import Split, Task

ROWS, COLUMNS, MEMORY = 10, 8, 10_000
SIZES = (ROWS, COLUMNS, COLUMNS, 3)  # range of each state component: ball row, ball column, paddle column, wind


def step(states, actions):
    """Return the next states [n, 4] and the rewards: +1 for a catch and -1 for a miss, in the last row."""
    row, ball, paddle, wind = states.T
    ball, paddle = (ball + wind - 1) % COLUMNS, (paddle + actions - 1).clamp(0, COLUMNS - 1)
    return torch.stack([row + 1, ball, paddle, wind], dim=1), (row == ROWS - 2) * (2 * (ball == paddle) - 1)


class Player(nn.Module):
    """The Q-network. Its replay memory is an integer buffer, which is copied from one worker instead of averaged."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(sum(SIZES), width), nn.ReLU(), nn.Linear(width, 3))
        self.register_buffer("older", parameters_to_vector(self.net.parameters()).detach())  # target network
        self.register_buffer("games", torch.empty(0, 10, dtype=torch.int64))  # replay memory
        self.play(torch.stack([torch.randint(size, (MEMORY // 9 + 1,)) for size in (1, *SIZES[1:])], 1), epsilon=1.0)

    def forward(self, states):
        return self.net(
            torch.cat([one_hot(column, size) for column, size in zip(states.T, SIZES, strict=True)], dim=1).float()
        )

    @torch.no_grad()
    def play(self, states, epsilon: float):
        """Play full episodes, with a random move at probability `epsilon`. Store them and return the final rewards."""
        transitions = [self.games]
        for _ in range(ROWS - 1):
            random, greedy = torch.randint(3, (len(states),), device=states.device), self(states).argmax(1)
            actions = torch.where(torch.rand(len(states), device=states.device) < epsilon, random, greedy)
            next_states, rewards = step(states, actions)
            transitions.insert(0, torch.cat([states, actions[:, None], rewards[:, None], next_states], dim=1))
            states = next_states
        self.games = torch.cat(transitions)[:MEMORY]
        return rewards


class Catch(Task):
    def model(self, width: int = 128):
        return Player(width)

    def data(self, split: Split):
        """Return initial states."""
        rng = torch.Generator().manual_seed(list(Split).index(split))
        return TensorDataset(torch.stack([torch.randint(size, (2000,), generator=rng) for size in (1, *SIZES[1:])], 1))

    def loss(self, model, batch):
        """Source: Mnih et al. 2015, doi:10.1038/nature14236, with soft updates of the target network."""
        model.play(batch[0], epsilon=0.1)
        model.older = model.older.lerp(parameters_to_vector(model.net.parameters()).detach(), 0.1)
        target = deepcopy(model)
        vector_to_parameters(model.older, target.net.parameters())
        transitions = model.games[torch.randint(MEMORY, (1024,))]
        states, actions, rewards, next_states = transitions.split([4, 1, 1, 4], dim=1)
        with torch.no_grad():
            next_values = target(next_states).max(1).values * (next_states[:, 0] < ROWS - 1)
        return smooth_l1_loss(model(states).gather(1, actions)[:, 0], rewards[:, 0] + next_values)

    def metrics(self, model, batch):
        return {"caught": (deepcopy(model).play(batch[0], epsilon=0.0) > 0).double().mean()}
