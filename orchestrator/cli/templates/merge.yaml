# Fine-tune three models from one base, and pick the best merge on validation data.
#   ripieno run merge.yaml
task: task:MyTask

merge:
  workers: 2
  parents:                               # the models to merge; for existing ones, use sources: [run:RUN, x.safetensors]
    count: 3
    start_epochs: 1                      # epochs of the shared base model
    epochs: 3                            # epochs of each fine-tune
    optimizer: {name: sgd, lr: 0.3}
  method: [greedy_soup, model_stock, {ensemble: {weights: auto}}]
