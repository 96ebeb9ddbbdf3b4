"""`python -m programs.registered_model TRACKING_URI NAME` scores a registered model through MLflow alone."""

from __future__ import annotations

import json
import sys

import mlflow
import numpy as np

from ripieno import Split

from .tasks import Classifier

if __name__ == "__main__":
    mlflow.set_tracking_uri(sys.argv[1])
    model = mlflow.pyfunc.load_model(f"models:/{sys.argv[2]}/1")
    images, labels = (tensor.numpy() for tensor in Classifier().data(Split.TEST).tensors)
    classes = np.asarray(model.predict(images)).argmax(1)
    print("RESULT", json.dumps({"accuracy": float((classes == labels).mean())}))
