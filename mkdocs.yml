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
  features: [navigation.tabs, navigation.sections, navigation.top, search.highlight, content.code.copy]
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
  - Tutorial: guides/tutorial.md
  - Install: guides/install.md
  - How it works:
      - Which command to use: background/which-command.md
      - Why the application sees 127.0.0.6: background/original-source.md
      - The return path: background/return-path.md
      - Rules for domains: background/domain-rules.md
      - The port clash: background/port-clash.md
      - The default pod's rules: background/default-rules.md
      - Choose an inbound mode: background/modes.md
      - Differences from Istio's rules: background/profiles.md
  - Use a proxy:
      - For a user, a service or a LAN: guides/proxy.md
      - For Docker and podman: guides/containers.md
      - For one command: guides/run.md
      - Your own transparent proxy: guides/gateway.md
      - The embedded proxy: guides/sidecar.md
      - Envoy: guides/envoy.md
  - Keep the client IP:
      - Behind frp or a load balancer: guides/unwrap.md
      - Behind a VPS: guides/vps.md
      - Behind nginx, HAProxy or sslh: guides/front-proxy.md
  - Operate:
      - Write and apply a spec: guides/apply.md
      - Keep specs applied: guides/keep-applied.md
      - Check and monitor a host: guides/status.md
  - Debug:
      - Troubleshooting: guides/troubleshooting.md
      - Check a host, container or pod: guides/doctor.md
      - Follow a packet: guides/explain.md
      - Reproduce bugs in the lab: guides/lab.md
  - Kubernetes:
      - Add the proxy to a workload: guides/inject.md
      - Write a pod's spec: guides/pod-spec.md
      - Replace istio-iptables: guides/meshnet-init.md
      - Install the CNI plugin: guides/cni.md
      - Check a cluster: guides/kubectl.md
  - Reference:
      - Specs:
          - Interception specs: reference/spec.md
          - Host specs: reference/host.md
          - Which traffic is intercepted: reference/traffic.md
          - Istio, Linkerd and Kuma settings: reference/dialects.md
      - Commands:
          - Commands and options: reference/options.md
          - Limits, exit codes and permissions: reference/commands.md
          - Warnings, backends and the store: reference/apply.md
          - The service: reference/service.md
          - Status and metrics: reference/monitoring.md
          - Verify: reference/verify.md
          - A pod's record: reference/record.md
          - The CNI plugin: reference/cni.md
      - Proxies:
          - Domain rules and DNS: reference/names.md
          - Relayed traffic: reference/relay.md
          - The embedded proxy and unwrap: reference/sidecar.md
      - Diagnosis:
          - doctor: reference/doctor.md
          - explain and the simulator: reference/explain.md
          - Saved rules, scripts and snapshots: reference/rule-input.md
          - Lab scenario files: reference/scenarios.md
      - Systems:
          - Firewalls, VPNs and container engines: reference/other-programs.md
          - Tested systems: reference/systems.md
          - Kernel modules: reference/requirements.md
          - Performance: reference/performance.md
          - Upgrading: reference/upgrading.md
      - Glossary: reference/glossary.md
  - Develop:
      - Python and pytest: guides/python.md
      - How the code is organised: development/architecture.md
