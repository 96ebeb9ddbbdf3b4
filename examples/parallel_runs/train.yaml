# Data-parallel training that does not wait for its slow worker.
task: examples.parallel_runs.task:Signals

train:
  workers: 4
  batch_size: 64
  quorum: dynamic                      # adapt how many gradients each step waits for
  optimizer: {name: adam, lr: 0.02}
  epochs: 2

inject: {slow: {worker: 3, factor: 10}}

resources: {per_worker: {cpu: 0.05}}   # so that all runs fit on two cores at once; reserve whole cores for real work
tracking: {experiment: signals}
