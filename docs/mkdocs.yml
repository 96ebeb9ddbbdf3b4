# make docs; with live reload: .venv/bin/mkdocs serve -f docs/mkdocs.yml
site_name: Ripieno
site_description: Distributed training, federated learning, hyperparameter search and model merging for PyTorch
docs_dir: pages
site_dir: ../site
theme:
  name: material
  font: false                  # load no external resources
  features: [content.code.copy, navigation.footer, navigation.tabs, search.suggest]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, toggle: {icon: material/weather-sunny, name: Light}}
nav:
  - Get started:
      - index.md
      - installation.md
      - quickstart.md
      - choosing.md
      - tutorial-script.md
      - tutorial-federated.md
      - tutorial-search.md
      - tutorial-operator.md
  - Your own script:
      - commands.md
      - balance.md
      - rebatch.md
      - balanced-tasks.md
      - own-loop.md
      - frameworks.md
      - script-evaluation.md
      - resuming.md
      - resume-recipes.md
      - porting.md
  - Concepts:
      - architecture.md
      - quorums.md
      - journal.md
      - comparison.md
      - glossary.md
  - Training:
      - train.md
      - data.md
      - loss-and-metrics.md
      - optimizers.md
      - hooks.md
      - mixed-precision.md
      - checkpoints.md
      - logging.md
      - fine-tuning.md
      - huggingface.md
      - task-kinds.md
      - elastic.md
      - gpus.md
      - fsdp-deepspeed.md
      - local-sgd.md
      - compression.md
      - simulate.md
  - Federated:
      - federate.md
      - aggregation.md
      - personalization.md
      - federated-experiments.md
      - differential-privacy.md
      - cross-silo.md
      - site-protection.md
      - federated-lora.md
      - flower.md
  - Search:
      - search.md
      - objectives.md
      - optuna.md
      - tune.md
      - command-search.md
      - search-results.md
      - search-steering.md
      - search-methods.md
      - autohas.md
  - Merging and model compression:
      - merge.md
      - merge-methods.md
      - ensembles.md
      - merge-searches.md
      - merge-large-models.md
      - compress.md
      - predict.md
      - model-description.md
  - Clusters:
      - multi-node.md
      - controller.md
      - parallel-runs.md
      - script-runs.md
      - run-location.md
      - remote.md
      - environment.md
      - scheduling.md
      - administration.md
      - nodes.md
      - memory.md
      - ray-jobs.md
      - autoscaling.md
      - run-code.md
      - storage.md
      - fault-tolerance.md
      - security.md
      - mlflow.md
      - mlflow-record.md
      - web-ui.md
      - troubleshooting.md
  - Reference:
      - spec.md
      - cli.md
      - api.md
      - extending.md
      - plugin-api.md
      - metrics.md
      - time-limits.md
      - reproducibility.md
      - unbalanced-loops.md
      - examples.md
      - techniques.md
      - upgrading.md
  - Benchmarks:
      - benchmarks/index.md
      - benchmarks/stragglers.md
      - benchmarks/backup-workers.md
      - benchmarks/multi-node.md
      - benchmarks/overhead.md
      - benchmarks/fault-tolerance.md
      - benchmarks/elastic.md
      - benchmarks/fsdp-deepspeed.md
      - benchmarks/local-sgd.md
      - benchmarks/compression.md
      - benchmarks/federated-simulation.md
      - benchmarks/aggregation.md
      - benchmarks/search.md
      - benchmarks/merging.md
      - benchmarks/model-compression.md
      - benchmarks/scheduling.md
      - benchmarks/gallery.md
plugins:
  - meta
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [..]
          options:
            docstring_options: {returns_multiple_items: false, returns_named_value: false}
            filters: ["!^_[^_]", "!^__post_init__$"]
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true
markdown_extensions:
  - admonition
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
