# The manual as a site. scripts/docs.sh builds it.
site_name: Tersum
site_description: Gradient compression and communication scheduling for distributed training
site_dir: build/site
use_directory_urls: false
strict: true
exclude_docs: /site/
not_in_nav: /results/
hooks: [docs/site/hooks.py]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  features: [navigation.tabs, navigation.footer, content.code.copy, search.highlight]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # as GitHub's anchors

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [integrations]
          options:
            allow_inspection: false
            extensions: [docs/site/docstrings.py]
            docstring_style: null
            filters: public
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_if_no_docstring: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Tersum: index.md
  - Start:
      - guide/will-it-pay.md
      - guide/install.md
      - guide/first-job.md
  - Uses:
      - PyTorch:
          - guide/frameworks.md
          - guide/ddp.md
          - guide/fsdp.md
      - guide/linking.md
      - guide/horovod.md
      - guide/benchmarks.md
  - Tasks:
      - guide/choosing.md
      - guide/checkpoints.md
      - guide/slow-links.md
      - guide/failures.md
      - guide/troubleshooting.md
  - Reference:
      - Methods and settings:
          - reference/settings.md
          - reference/compressors.md
          - reference/sync.md
          - reference/demo-optimizer.md
      - Tools:
          - reference/tools.md
          - reference/monitoring.md
          - reference/building.md
      - Hosts:
          - reference/clusters.md
          - reference/gpu.md
          - reference/resources.md
      - PyTorch:
          - reference/pytorch.md
          - reference/sharding.md
          - reference/checkpoints.md
          - reference/combinations.md
          - reference/torch-api.md
      - Failures:
          - reference/elastic.md
          - reference/fault-tolerance.md
      - Other interfaces:
          - reference/cpp.md
          - reference/horovod.md
          - reference/jax.md
          - reference/python.md
          - reference/parameter-server.md
      - reference/glossary.md
      - This release:
          - reference/performance.md
          - results/README.md
          - reference/formats.md
          - changelog.md
          - security.md
  - Design:
      - design/concepts.md
      - design/architecture.md
      - design/python.md
      - design/attaching.md
      - design/patches.md
      - design/backend.md
      - design/feedback.md
      - design/sharding.md
      - design/sync.md
      - design/scheduling.md
      - design/compressed-calls.md
      - design/monitoring.md
      - design/gpu.md
      - design/resources.md
      - design/methods.md
      - design/elastic.md
      - design/parameter-server.md
      - design/horovod.md
      - design/networks.md
      - design/trial.md
      - design/planner.md
      - design/extending.md
      - design/adding-a-compressor.md
      - design/releasing.md
      - contributing.md
