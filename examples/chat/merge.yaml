# After both runs of train.yaml: ripieno run merge.yaml
task: assistants:Town
merge:
  workers: 1
  sources: ["run:library", "run:pool"]
  method: uniform
  registered_as: town@best
