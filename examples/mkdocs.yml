# The manual as a web site. "make docs" copies this file and the pages into build/manual, where Zensical builds it.
site_name: zpala
site_description: Reinforcement learning on several machines, without a central server
extra_css: [style.css]

theme:
  font: false  # the site loads nothing from other servers
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      # Headings get the same anchors as on a code host.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [../..]
          options:
            docstring_section_style: list
            filters: ["!^_", "^__call__$"]
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Home: README.md
  - Start:
      - start/first-run.md
      - start/several-machines.md
      - start/own-environment.md
      - start/stable-baselines3.md
  - Guides:
      - Environments:
          - guides/slow-simulator.md
          - guides/batched-simulator.md
          - guides/solvers.md
          - guides/crashes.md
          - guides/many-agents.md
          - guides/wrappers.md
          - guides/pixels.md
          - guides/falling-film.md
      - Training:
          - guides/studies.md
          - guides/not-learning.md
          - guides/controller.md
          - guides/run-files.md
          - guides/python.md
          - guides/resume.md
          - guides/best-model.md
          - guides/speed.md
      - Your own code:
          - guides/callbacks.md
          - guides/own-algorithm.md
          - guides/own-training-loop.md
      - Machines:
          - guides/choose-a-launcher.md
          - guides/ssh.md
          - guides/slurm.md
          - guides/ray.md
          - guides/torchrun.md
          - guides/kubernetes.md
          - guides/start-nodes.md
          - guides/topologies.md
      - Using a run:
          - guides/watch.md
          - guides/trained-runs.md
  - Concepts:
      - concepts/architecture.md
      - concepts/exchange.md
      - concepts/waiting.md
      - concepts/life-of-a-run.md
      - concepts/experience.md
      - concepts/more-machines.md
      - concepts/algorithms.md
  - Reference:
      - reference/api.md
      - reference/api-algorithms.md
      - reference/commands.md
      - reference/settings.md
      - reference/presets.md
      - reference/studies.md
      - reference/plan.md
      - reference/metrics.md
      - reference/exit-statuses.md
      - reference/environments.md
      - reference/networks.md
      - reference/hosts-file.md
      - reference/run-directory.md
      - reference/reports.md
      - reference/stability.md
  - Troubleshooting: troubleshooting.md
  - Results:
      - results/README.md
      - results/papers.md
      - results/simulators.md
      - results/batched.md
      - results/runtime.md
