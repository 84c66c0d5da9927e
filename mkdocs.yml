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
  - Guide:
      - guide/will-it-pay.md
      - guide/install.md
      - guide/choosing.md
      - guide/ddp.md
      - guide/fsdp.md
      - guide/frameworks.md
      - guide/slow-links.md
      - guide/failures.md
      - guide/checkpoints.md
      - guide/troubleshooting.md
      - guide/linking.md
      - guide/horovod.md
      - guide/benchmarks.md
  - Reference:
      - PyTorch:
          - reference/torch-api.md
          - reference/pytorch.md
          - reference/checkpoints.md
          - reference/sharding.md
          - reference/sync.md
          - reference/demo-optimizer.md
          - reference/pipelines.md
          - reference/elastic.md
          - reference/fault-tolerance.md
          - reference/combinations.md
      - Other interfaces:
          - reference/python.md
          - reference/jax.md
          - reference/horovod.md
          - reference/cpp.md
          - reference/parameter-server.md
      - Methods:
          - reference/compressors.md
          - reference/definitions.md
          - reference/methods.md
          - reference/performance.md
          - results/README.md
      - Operation:
          - reference/building.md
          - reference/settings.md
          - reference/tools.md
          - reference/clusters.md
          - reference/resources.md
          - reference/gpu.md
          - reference/monitoring.md
          - reference/formats.md
          - changelog.md
          - security.md
  - Design:
      - design/concepts.md
      - design/architecture.md
      - design/python.md
      - design/scheduling.md
      - design/gpu.md
      - design/elastic.md
      - design/extending.md
      - design/adding-a-compressor.md
      - design/releasing.md
      - contributing.md
