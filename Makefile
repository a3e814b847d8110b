# Each target installs its own dependencies. `demo` and `test` work for any user; most others need root.
PYTHON := .venv/bin/python
# Two workers per core, because the tests spend about half their time waiting for the kernel.
WORKERS ?= $(shell expr 2 \* $$(nproc))
SEED ?= 1
FLOWS ?= 20000

# The tests start meshnet thousands of times, so let Python cache its bytecode.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: setup demo lab fuzz fuzz-scripts test test-unit test-slow test-long test-docs test-load test-leaks test-fresh test-run test-cluster test-networks test-istio test-hosts test-containers test-partners test-kernels lint docs site bench bench-datapath bench-lists bench-names bench-record bench-rules bench-seal bench-watch bench-proxy cni-binary wheel clean test-package binary deb

# Install at once what test, test-slow and lint need, which includes a dozen servers and a browser.
setup:
	@bash scripts/setup.sh all

# Install one stage of scripts/setup.sh.
setup-%:
	@bash scripts/setup.sh $*

demo: setup-demo
	$(PYTHON) -m meshnet demo

# Run every lab scenario and write a report to REPORT/index.html.
REPORT ?= build/lab
lab: setup-lab
	$(PYTHON) -m meshnet lab run --all --report $(REPORT)

# With ONE_IN=4, test and test-slow run every test, but only a quarter of its cases.
SAMPLE = $(ONE_IN:%=-p tests.sampling --one-in %)
QUICK = not long and not slow and not heavy
test: setup-test
	$(PYTHON) -m pytest -n $(WORKERS) --dist loadgroup -m "$(QUICK)" $(SAMPLE) tests

# The quick loop: the packages that only compute. `make test-unit UNIT="cli cni"` selects other folders of tests/unit.
UNIT ?= $(addprefix core/,model rules spec compiler render reconciler) proxy/wire simulate diagnosis
test-unit: $(if $(filter file,$(origin UNIT)),setup-unit,setup-test)
	$(PYTHON) -m pytest -n $(shell nproc) --dist worksteal -m "$(QUICK) and not root" $(UNIT:%=tests/unit/%)

# The tests that take over a second or need a heavy package, and the cases that `quick_cases` leaves out.
test-slow: setup-slow
	$(PYTHON) -m pytest -n $(WORKERS) --dist loadgroup -m "(slow or heavy) and not long" $(SAMPLE) tests $(SLOW)

# The parameter combinations that `make test` leaves out, and more random examples. LONG='-m long --one-in 5' is a sample.
LONG = -m "long or hypothesis" --hypothesis-profile long
test-long: setup-long
	$(PYTHON) -m pytest -n $(WORKERS) --dist loadgroup -p tests.sampling --timeout 3600 $(LONG) tests

# Follow the guides, and check the manual's examples and links. test and test-slow include these.
test-docs: setup-slow
	$(PYTHON) -m pytest -n $(WORKERS) --dist loadgroup -m "not long" tests/unit/docs tests/netns/guides

# 100,000 connections and datagram flows through a NAT and each proxy; `make test-load LOAD=--help` lists the options.
test-load: setup-load
	$(PYTHON) -m tests.load $(LOAD)

# 10,000 attempts through the real proxy (LAW) and 10,000 disturbances (LEAKS) under random Host specs, and 1,000 events
# for the long-running commands (SERVICE). With options, as in `make test-leaks LAW=--help`, only that part runs.
# COUNT=2000 shortens each to a fifth.
ALL_LEAKS = $(if $(LAW)$(LEAKS)$(SERVICE),,all)
test-leaks: setup-leaks
	$(if $(LAW)$(ALL_LEAKS),$(PYTHON) -m tests.leaks.law $(COUNT:%=--count %) $(LAW))
	$(if $(LEAKS)$(ALL_LEAKS),$(PYTHON) -m tests.leaks $(COUNT:%=--count %) $(LEAKS))
	$(if $(SERVICE)$(ALL_LEAKS),$(PYTHON) -m tests.leaks.service $(if $(COUNT),--count $$((($(COUNT) + 9) / 10))) $(SERVICE))
	$(if $(ALL_LEAKS),$(PYTHON) -m pytest tests/leaks/test_running_proxy.py $(if $(COUNT),-m "not long"))

# The README's commands on new, minimal Debian 12 and 13 systems; `make test-fresh FRESH=--help` lists the options.
# Without options, it runs test-package first.
test-fresh: setup-fresh $(if $(FRESH),,test-package)
	python3 tests/systems/fresh.py $(FRESH)

# The package on new Debian 12 and 13 systems, and the executable on Debian 11; PACKAGE=--help lists the options.
test-package: setup-fresh binary deb
	python3 tests/systems/fresh_package.py $(PACKAGE)

# `meshnet run` with real clients and proxies on the same systems; `make test-run RUN=--help` lists the options.
test-run: setup-fresh
	python3 tests/systems/run_clients.py $(RUN)

# The CNI plugin, the chart, inject and the kubectl plugin on a cluster with two nodes; CLUSTER=--help lists the options.
# It needs micromamba, cgroup v1, 5 GB and about 40 minutes of CPU time.
test-cluster: setup-cluster
	$(PYTHON) -m pip install --quiet "ruamel.yaml>=0.18"  # for the inject of 0.2.0
	$(PYTHON) tests/systems/cluster_run.py $(CLUSTER)

# The main checks of the plugin and inject with Calico, Cilium, Flannel, CRI-O or Multus, which you supply; see NETWORKS=--help.
test-networks: setup-cluster
	$(PYTHON) tests/systems/networks_run.py $(NETWORKS)

# The manual's Istio recipes in a real mesh on that cluster. You supply Istio's programs; ISTIO=--help lists them.
test-istio: setup-cluster
	$(PYTHON) tests/systems/istio_run.py $(ISTIO)

# Units, networkd and --confirm-within with a real systemd and sshd; `make test-hosts HOSTS='-k "[12"'` selects one system.
test-hosts: setup-systems binary deb
	MESHNET_TEST_STRICT=1 $(PYTHON) -m pytest --timeout 3600 tests/systems/check_hosts.py tests/systems/check_package.py $(HOSTS)

# Real Docker, Compose, podman and WireGuard, each test on a machine of its own; `CONTAINERS='-k podman'` selects.
test-containers: setup-containers
	MESHNET_TEST_STRICT=1 $(PYTHON) -m pytest -n $(shell nproc) --timeout 3600 -o 'python_files=check_*.py' tests/systems/containers $(CONTAINERS)

# The guides with whichever of frp, sing-box and Tailscale (with its testcontrol) are on the PATH; `PARTNERS='-k frp'` selects.
test-partners: setup-partners
	env -u MESHNET_TEST_STRICT $(PYTHON) -m pytest --timeout 900 -o 'python_files=check_*.py' tests/systems/partners $(PARTNERS)

# Debian's kernels, ARM and 32 bits under QEMU; `KERNELS="5.10 6.1"` selects guests, and GUEST=--help lists the options.
test-kernels: setup-kernels
	$(PYTHON) -m tests.kernels --kernels '$(KERNELS)' $(GUEST)

# Every test-* target and benchmark, the long ones in part, with one table. It resumes; RELEASE=--help lists the options.
.PHONY: release-check
release-check:
	@python3 scripts/release_check.py $(RELEASE)

fuzz: setup-fuzz
	$(PYTHON) -m tests.netns.simulate.fuzz $(SEED) $(FLOWS)

# Generated firewall scripts, run by the real shell and tools and compared with meshnet's reading.
fuzz-scripts: setup-fuzz
	$(PYTHON) -m tests.netns.simulate.scripts $(SEED) 5000

lint: setup-lint
	$(PYTHON) -m ruff check .
	$(PYTHON) -m ruff format --check .
	$(PYTHON) -m mypy
	.venv/bin/lint-imports
	$(PYTHON) scripts/check_circles.py
	$(PYTHON) scripts/check_forms.py

docs: setup-python
	$(PYTHON) scripts/gen_docs.py

# Build a searchable site in build/site, and fail on broken links. (With --quiet, mkdocs would ignore them.)
site: setup-python
	$(PYTHON) -m pip install --quiet --disable-pip-version-check --root-user-action ignore -c scripts/constraints.txt mkdocs-material
	$(PYTHON) scripts/gen_docs.py --options
	NO_MKDOCS_2_WARNING=1 $(PYTHON) -m mkdocs build
	@echo "To browse and search the site, run: python3 -m http.server --bind 127.0.0.1 --directory build/site"

# The benchmarks report their figures, and fail only if they can't measure. BENCH=--help lists the options.
bench: setup-bench cni-binary
	$(PYTHON) -I scripts/bench.py $(BENCH)

bench-datapath: setup-bench
	$(PYTHON) -I scripts/bench.py datapath sidecar_rules $(BENCH)

bench-lists: setup-bench
	$(PYTHON) -I scripts/bench.py lists $(BENCH)

bench-names: setup-bench
	$(PYTHON) -I scripts/bench.py names refusals $(BENCH)

bench-record: setup-bench
	$(PYTHON) -I scripts/bench.py record $(BENCH)

bench-rules: setup-bench
	$(PYTHON) -I scripts/bench.py rules $(BENCH)

bench-seal: setup-bench
	$(PYTHON) -I scripts/bench.py seal $(BENCH)

bench-watch: setup-bench
	$(PYTHON) -I scripts/bench.py watch $(BENCH)

bench-proxy: setup-peers
	$(PYTHON) -I scripts/bench.py proxy $(BENCH)

# A wheel in dist/, for machines without a checkout.
wheel: setup-python
	$(PYTHON) -m pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir dist .

# dist/meshnet, one executable that needs no Python.
binary: setup-pack
	$(PYTHON) scripts/pack/binary.py

# A Debian package in dist/, with the unit, shell completion and a man page.
deb: setup-pack
	$(PYTHON) scripts/pack/deb.py

cni-binary: setup-pack
	$(PYTHON) scripts/pack/cni_binary.py

clean:
	rm -rf .venv .mypy_cache .ruff_cache .hypothesis .import_linter_cache dist build
