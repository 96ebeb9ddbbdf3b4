"""The app with data on the server."""

import numpy_app
from torch.utils.data import TensorDataset

from ripieno import Split
from ripieno.flower import FlowerTask


class WithServerData(FlowerTask):
    app = numpy_app.client_fn

    def data(self, split):
        return TensorDataset(*numpy_app.load(209)) if split is Split.VALIDATION else super().data(split)
