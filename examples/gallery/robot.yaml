# Population-based training of four models: the worst model periodically copies the best and perturbs its learning rate.
#   ripieno run examples/gallery/robot.yaml
task: robot:Arm
search:
  workers: 2
  method: pbt
  trials: 4
  epochs: 30
  metric: loss
  space: {optimizer.lr: {log: [0.0003, 0.01]}}
  optimizer: {name: adamw, lr: 0.003}
  confirm: null
