# Full-batch training on one worker.
#   ripieno run examples/gallery/graph.yaml
task: graph:Communities
train: {workers: 1, epochs: 60, optimizer: {name: adamw, lr: 0.01, weight_decay: 0.1}}
