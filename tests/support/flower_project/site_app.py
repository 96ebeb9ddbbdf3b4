"""The app on real sites. A site waits in round 3 while its data folder has the file `hold`."""

import time
from pathlib import Path

import numpy_app


class Client(numpy_app.Client):
    def fit(self, parameters, config):
        result = super().fit(parameters, config)
        folder = Path(self.node.node_config["data-path"])
        while config["server-round"] == 3 and (folder / "hold").exists():
            (folder / "held").touch()
            time.sleep(0.01)
        return result


def client_fn(context):
    return Client(context).to_client()
