# Zensical's settings. build.py adds the navigation, and runs Zensical on a copy of the pages.
site_name: Lictor
site_description: A service mesh for Linux hosts that replaces Consul
docs_dir: pages
site_dir: html
theme:
  font: false  # no requests to Google Fonts
  features:
    - content.code.copy
    - navigation.footer
    - navigation.path
    - navigation.sections
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/sun, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/moon, name: Switch to light mode}
validation:
  invalid_links: true
  invalid_link_anchors: true
# Only what GitHub renders too, so that a page reads the same in the repository.
markdown_extensions:
  - tables
  - sane_lists
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # GitHub's anchors
