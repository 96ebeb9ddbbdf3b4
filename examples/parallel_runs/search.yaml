# AutoHAS searches the architecture and the learning rate, then finishes the training of its choice.
task: examples.parallel_runs.task:Signals

search:
  workers: 2
  method: {autohas: {trainings: 2}}    # the search may cost as much as two trainings
  epochs: 2
  batch_size: 64
  optimizer: {name: adam, lr: 0.01}
  space:
    model.width: {choice: [8, 16, 24]}
    model.kernel: {choice: [3, 5]}
    optimizer.lr: {log: [0.003, 0.03]}

resources: {per_worker: {cpu: 0.05}}   # so that all runs fit on two cores at once; reserve whole cores for real work
tracking: {experiment: signals}
seed: 2
