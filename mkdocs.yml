# The manual as a site: `make docs`. It loads nothing from other hosts.
site_name: raftkv
site_dir: build/site
use_directory_urls: false
hooks: [tools/docs_links.py]

theme:
  name: material
  font: false
  features: [navigation.tabs, navigation.sections, navigation.footer, content.code.copy, search.highlight]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [tools/docs_members.py]
            allow_inspection: false
            show_root_heading: true
            show_source: false
            show_bases: false
            inherited_members: true
            members_order: source
            group_by_category: false
            merge_init_into_class: true
            separate_signature: true
            docstring_section_style: list
            docstring_options: {returns_multiple_items: false, returns_named_value: false}
            filters: ["!^_"]

not_in_nav: |
  /project/
  /decisions/0*

nav:
  - Contents: index.md
  - Tutorial:
      - install.md
      - quick-start.md
  - How-to:
      - Programs: [programs.md, client.md, recipes.md, testing.md]
      - Jobs: [first-job.md, jobs.md, python-workers.md, workers.md, sweeps.md, recurring-jobs.md, merge-platform.md]
      - Sharing: [pools.md, teams.md, usage.md]
      - Other libraries: [torch.md, celery.md, integrations.md]
      - Setting up: [deployment.md, kubernetes.md, tls.md, auth.md]
      - Operating: [operations.md, monitoring.md, console.md, troubleshooting.md, repairs.md]
      - etcd: [moving-from-etcd.md, etcd-engine.md]
  - Explanation:
      - For users: [why.md, concepts.md, which-recipe.md, performance.md, fault-testing.md]
      - For contributors:
          - architecture.md
          - Consensus: consensus.md
          - store.md
          - decisions/README.md
          - glossary.md
          - project/CONTRIBUTING.md
  - Reference:
      - Python:
          - Overview: api/index.md
          - The client: api/client.md
          - Transactions and results: api/values.md
          - Locks and other recipes: api/locks.md
          - Jobs: api/jobs.md
          - Pools: api/pools.md
          - Adapters and tests: api/adapters.md
      - cli.md
      - configuration.md
      - errors.md
      - console-routes.md
      - etcd-compat.md
      - project/CHANGELOG.md
