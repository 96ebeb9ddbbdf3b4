"""A program that uses registered models and cannot import Ripieno or a task. It answers each line of JSON with one."""

import json
import sys
import traceback


def answer(tracking_uri, model_uri, body, labeled):
    """Return the server's predictions for `body`, and transformers' loss for each pair of texts and labels."""
    import mlflow
    import torch
    from mlflow.pyfunc.scoring_server import invocations

    mlflow.set_tracking_uri(tracking_uri)
    mlflow.set_registry_uri(tracking_uri)
    model = mlflow.pyfunc.load_model(model_uri)
    response = invocations(json.dumps(body), "application/json", model, model.metadata.get_input_schema()).response
    losses = []
    for texts, labels in labeled:
        raw = model.get_raw_model()
        tensors = {name: torch.tensor([value]) for name, value in labels.items()}
        losses.append(raw.model(**raw.tokenizer(*texts, return_tensors="pt"), **tensors).loss.item())
    return {**json.loads(response), "losses": losses}


if __name__ == "__main__":
    sys.modules.update(ripieno=None, tests=None)
    replies, sys.stdout = sys.stdout, sys.stderr
    for line in sys.stdin:
        try:
            reply = answer(*json.loads(line))
        except Exception:
            reply = {"error": traceback.format_exc()}
        print(json.dumps(reply), file=replies, flush=True)
