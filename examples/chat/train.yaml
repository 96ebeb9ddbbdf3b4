# ripieno run train.yaml --name library
# ripieno run train.yaml --name pool --set task=assistants:Pool
task: assistants:Library
train:
  workers: 1
  batch_size: 2
  epochs: 4
  optimizer: {name: adamw, lr: 1.0e-3}
