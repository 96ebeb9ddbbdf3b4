# make docs; with live reload: .venv/bin/mkdocs serve -f docs/mkdocs.yml
site_name: Ripieno
site_description: Training, federation, search and merging of one PyTorch task on one engine
docs_dir: pages
site_dir: ../site
theme:
  name: material
  font: false                  # nothing is fetched from elsewhere
  features: [content.code.copy, navigation.footer, navigation.tabs, search.suggest]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, toggle: {icon: material/weather-sunny, name: Light}}
nav:
  - Start:
      - Start: index.md
      - First ten minutes: first-ten-minutes.md
      - From your loop: from-your-loop.md
      - Gallery: gallery.md
      - How it compares: compare.md
  - Train:
      - Train: train.md
      - Data: data.md
      - Quorums: quorums.md
      - Elastic: elastic.md
      - Models in parts: gangs.md
      - Overlap: overlap.md
      - Language models: language-models.md
      - Simulate: simulate.md
  - Federate:
      - Federate: federate.md
      - Sites: sites.md
      - Compression: compression.md
  - Search and merge:
      - Search: search.md
      - AutoHAS: autohas.md
      - Merge: merge.md
      - Chains: chains.md
  - Look at runs:
      - In a browser: ui.md
      - Reports: report.md
      - Tracking: tracking.md
      - Journal, resume, replay: journal.md
  - On a cluster:
      - Multi-node training: multi-node.md
      - Many runs: controller.md
      - Ray jobs: ray-jobs.md
      - Operations: operations.md
      - Faults: faults.md
  - How it works:
      - The engine: engine.md
      - What is exact: determinism.md
      - What a step costs: step-costs.md
      - Extending: extending.md
  - Reference:
      - Spec: spec.md
      - Python: api.md
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.., ../orchestrator/public]
          options:
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            preload_modules: [orchestrator, trainers]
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
