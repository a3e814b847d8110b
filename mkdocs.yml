# The documentation as a searchable site: make site
site_name: meshnet
site_description: Transparent traffic interception on Linux
docs_dir: docs
site_dir: build/site
use_directory_urls: false  # so that the pages also work as files
strict: true

theme:
  name: material
  font: false  # nothing is loaded from elsewhere
  features: [navigation.tabs, navigation.top, search.highlight, content.code.copy]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Light}

markdown_extensions: [tables, admonition, pymdownx.superfences, pymdownx.highlight, {toc: {permalink: true}}]
plugins: [search]

validation:
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: info}
  nav: {omitted_files: warn}

nav:
  - index.md
  - Guides:
      - Run a command behind a proxy: guides/run.md
      - Find out why a pod isn't reachable: guides/doctor.md
      - Follow a packet through rules: guides/explain.md
      - Apply a spec to a namespace: guides/apply.md
      - Set up the pods of a cluster: guides/cni.md
      - Replace istio-iptables: guides/meshnet-init.md
      - Run the embedded proxy: guides/sidecar.md
      - Show clients behind a load balancer: guides/load-balancer.md
      - Write tests: guides/testing.md
      - Use meshnet from Python: guides/python.md
  - Reference:
      - The spec: reference/spec.md
      - What the spec means for packets: reference/traffic.md
      - Commands: reference/commands.md
      - The CNI plugin: reference/cni.md
      - The backend nftables: background/nftables.md
      - Profiles: background/profiles.md
      - Settings of other meshes: reference/dialects.md
  - Background:
      - The lab: guides/lab.md
      - What the kernel really does: background/kernel.md
  - Development:
      - How the code is organised: development/architecture.md
