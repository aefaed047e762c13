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
  - Quickstart: index.md
  - Guides:
      - Jobs:
          - Bulk jobs: bulk.md
          - Manifests: manifests.md
          - Output files: outputs.md
          - Delta tables: delta.md
          - Image formats: image-formats.md
      - Video:
          - Video jobs: videos.md
          - Video streams: video-streams.md
          - Cameras: cameras.md
          - Counts over time: camera-counts.md
          - Event pictures: event-pictures.md
          - Tracking and counting: counting.md
      - Models:
          - Embeddings: embeddings.md
          - Categories, tiles and crops: detection.md
          - Custom weights: custom-weights.md
          - ONNX models: onnx.md
          - Measuring accuracy: evaluate.md
          - Tuning: tuning.md
          - GPUs: gpus.md
      - Integrations:
          - Python integrations: adapters.md
          - HTTP and curl: http.md
          - Node.js: node.md
          - Triton and KServe clients: open-inference.md
      - Migration:
          - From torchvision: from-torchvision.md
          - From Triton: from-triton.md
          - From Celery: from-celery.md
  - Concepts:
      - How it works: how-it-works.md
      - Glossary: glossary.md
  - Operations:
      - Deployment and upgrades: operations.md
      - Kubernetes: kubernetes.md
      - Redis: redis.md
      - Security: security.md
      - Air-gapped sites: air-gapped.md
      - Status page: status-page.md
      - Metrics: metrics.md
      - Tracing: tracing.md
      - Alerts: alerts.md
  - Benchmarks:
      - Benchmarks: benchmarks.md
      - Scale: scale.md
  - Reference:
      - CLI: cli.md
      - Settings: settings.md
      - Python API: python.md
      - gRPC API: protocol.md
      - Errors: errors.md
      - torchvision compatibility: torchvision-names.md
  - Internals:
      - Architecture: architecture.md
      - Failure modes: failure-modes.md
      - Design decisions: design.md
      - Testing: testing.md
