# Federated learning with eight simulated clients, whose classes are unevenly distributed.
task: examples.parallel_runs.task:Signals

federate:
  workers: 2
  clients: 8
  rounds: 4
  partition: {dirichlet: {alpha: 1.0}}
  local: {epochs: 1, batch_size: 64, optimizer: {name: adam, lr: 0.02}}
  aggregation: learned_step
  proxy: {samples: 200}                # validation samples on which the server learns its step

resources: {per_worker: {cpu: 0.05}}   # so that all runs fit on two cores at once; reserve whole cores for real work
tracking: {experiment: signals}
seed: 1
