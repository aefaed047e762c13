site_name: Zoofleet
site_description: A gRPC batch-processing worker cluster for vision
docs_dir: docs
site_dir: out/site
exclude_docs: node_modules/
theme:
  name: material
  font: false
  features: [navigation.tabs, navigation.sections, navigation.top, content.code.copy, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
extra_css: [site.css]
hooks: [scripts/reference.py]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_section_style: list
            heading_level: 3
            inherited_members: true
            members_order: source
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
markdown_extensions:
  - admonition
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences # without Mermaid, which the theme would load from elsewhere: diagrams are docs/images/*.svg
validation:
  omitted_files: info
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Start: index.md
  - Guides:
      - Bulk jobs: bulk.md
      - Image formats: image-formats.md
      - Your own weights: custom-weights.md
      - Manifests: manifests.md
      - Results as files: outputs.md
      - Video streams and cameras: video-streams.md
      - Long videos: videos.md
      - Measuring accuracy: evaluate.md
      - Tuning: tuning.md
      - GPUs: gpus.md
      - Air-gapped sites: air-gapped.md
      - With other libraries: adapters.md
      - From Node: node.md
      - Coming from torchvision: from-torchvision.md
      - Coming from Triton: from-triton.md
      - Clients of Triton and KServe: open-inference.md
      - Coming from Celery: from-celery.md
  - Operations:
      - Install, upgrade, plan: operations.md
      - Kubernetes: kubernetes.md
      - Redis: redis.md
      - Security: security.md
      - Status page: status-page.md
      - Metrics: metrics.md
      - Traces: tracing.md
      - Alerts: alerts.md
      - Scale: scale.md
      - Benchmarks: benchmarks.md
      - Benchmark tables: benchmark-tables.md
  - Reference:
      - Python: python.md
      - gRPC: protocol.md
      - Errors: errors.md
      - Settings: settings.md
      - Names of torchvision: torchvision-names.md
  - Internals:
      - How it works: how-it-works.md
      - Glossary: glossary.md
      - Architecture: architecture.md
      - Failure modes: failure-modes.md
      - Design decisions: design.md
      - Testing: testing.md
