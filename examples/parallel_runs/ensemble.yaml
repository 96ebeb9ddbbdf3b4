# An ensemble of the models of the other three specs. Submitted with them, it waits until they are done.
task: examples.parallel_runs.task:Signals

merge:
  workers: 1
  sources: [run:train, run:federate, run:search]
  method: {ensemble: {weights: auto}}  # fitted weights, equal weights or the best member, by held-out data
  registered_as: signals               # add a model version to MLflow's registry

tracking: {experiment: signals}
