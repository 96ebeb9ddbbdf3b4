# Search architecture and hyperparameters together. Bad trials are pruned, and the best are retrained.
#   ripieno run search.yaml
task: task:MyTask

search:
  workers: 2
  trials: 9
  epochs: 9                              # maximum per trial
  space:
    model.width: {choice: [16, 64, 256]} # an argument of MyTask.model
    optimizer.lr: {log: [0.01, 1.0]}
    batch_size: {int: [16, 128], log: true}
