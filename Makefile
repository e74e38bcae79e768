# `make up` starts a cluster on this machine, and `make test` runs the tests. Both install what they
# need, and ask for root only if system packages are missing.

SHELL := /bin/sh
VENV := .venv
BIN := $(VENV)/bin
SEEDS ?= 300
# Tests often wait for processes, so they need more workers than cores. With more than twelve, the
# longest file decides the time.
WORKERS_FOR_TWO_CORES = 3
test: WORKERS_FOR_TWO_CORES = 5
WORKERS ?= $(shell n=$$((($$(nproc) * $(WORKERS_FOR_TWO_CORES) + 1) / 2)); echo $$((n < 12 ? n : 12)))
SECONDS ?= 60
ROUNDS ?= 5
KILLS ?= 100
SEED ?= 1
RUNTIME ?= namespaces
export PATH := $(CURDIR)/$(BIN):$(PATH)
# With this variable, every new process compiles its code again: a third of the test time.
export PYTHONDONTWRITEBYTECODE :=

.DEFAULT_GOAL := help
.PHONY: install install-dev

install:
	@deploy/install.sh

install-dev:
	@deploy/install.sh dev

# Python packages that only one target needs. They stay out of $(VENV).
build/tools/%: deploy/%/requirements.txt | install
	rm -rf $@ $@.new
	$(BIN)/python -m pip install -q --disable-pip-version-check --no-warn-conflicts --target $@.new -c constraints.txt -r $<
	mv $@.new $@

# A worker that crashes is not replaced: with a new one, pytest can hang at its end.
PYTEST = $(BIN)/python -m pytest -q -n $(WORKERS) --dist loadfile --no-loadscope-reorder --max-worker-restart=0 --durations=10

##@ Every day
.PHONY: up down delete-data status check test format proto sync docs bench-quick

up: install ## Start a cluster on this machine, and run code in a sandbox.
	@$(BIN)/prismctl up

# This does not need $(VENV), because the cluster can still run after the directory was deleted.
DOWN = if [ -e "$${PRISM_RUN_DIR:-.run}" ] || [ -n "$(filter /usr/%,$(CURDIR))" ]; then python3 -I prism_cli/local/cluster.py $(1); else echo "No cluster is running."; fi

down: ## Stop the cluster. `make up` continues with its data.
	@$(call DOWN)

delete-data: ## Stop the cluster, and delete its data.
	@$(call DOWN,--delete-data)

status: install ## Show the processes of the cluster.
	@$(BIN)/prismctl status

check: install-dev ## Check style, types and imports, and run the unit tests of what you changed: under a minute.
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/python deploy/check_style.py
	$(BIN)/mypy
	@output=$$($(BIN)/lint-imports) || { echo "$$output"; exit 1; }
	$(BIN)/python -m pytest -q -n $(WORKERS) $$($(BIN)/python -m tests.affected)

test: ## Run all quick tests, and a real path through each feature: about five minutes on two cores.
	@deploy/install.sh test
	$(PYTEST) --part=quick

format: install-dev ## Format the code.
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

proto: install-dev ## Generate the Python code of the protos, and of the supervisor's protocol.h.
	deploy/generate_protos.sh
	$(BIN)/python deploy/generate_supervisor_protocol.py

sync: install-dev ## Generate the synchronous client from prism_client/aio.
	$(BIN)/python deploy/generate_sync_client.py

docs: install-dev ## Generate the CLI and configuration reference, the list of stable names, and the tables of the benchmarks.
	PYTHONPATH=.:proto $(BIN)/python docs/generate.py
	PYTHONPATH=.:proto $(BIN)/python -m docs.surface
	PYTHONPATH=.:proto $(BIN)/python -m bench.page

bench-quick: install-dev ## Compare the headline figures with the baseline, as root. Optional: AGAINST=HEAD~5 MINUTES=15, or RECORD=1 after a gain.
	@$(BIN)/python -m bench.quick $(AGAINST) $(if $(RECORD),--record) $(if $(MINUTES),--minutes $(MINUTES))

##@ What CI runs besides `make test`, and all tests together
.PHONY: lint test-unit test-rootless newcomer compatibility prepare test-full test-all test-short coverage durations test-status

# mypy reports errors only for the packages that are named, and not for those that they import.
MYPY_FOR_SDK = $(BIN)/mypy --python-version 3.10 --no-warn-return-any --no-warn-unused-ignores

lint: ## Check style, types, imports, protos and generated code.
	@deploy/install.sh lint
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/python deploy/check_style.py
	$(BIN)/mypy
	$(MYPY_FOR_SDK) --platform win32 --cache-dir .mypy_cache/sdk -p prism_client -p prism_contract
	$(MYPY_FOR_SDK) --cache-dir .mypy_cache/formats -p prism_formats
	cd proto && buf lint
	$(BIN)/lint-imports --no-cache
	deploy/check_protos.sh

test-unit: ## Run the quick unit tests. In a new clone, PYTHON=python3.14 chooses the version.
	@deploy/install.sh test
	$(PYTEST) --part=quick tests/unit tests/client tests/cli

test-rootless: ## Run the quick tests that show something else without root. Run it as an ordinary user.
	@deploy/install.sh test
	files=$$($(BIN)/python -m tests.affected --without-root) && $(PYTEST) --part=quick $$files

newcomer: ## Follow the README as a new ordinary user in a copy of this tree, and run test-rootless there (as root).
	.ci/newcomer

compatibility: install-dev ## Check that the data and the programs of earlier releases still work, as root. Optional: TESTS=FILE.
	$(PYTEST) $(or $(TESTS),tests/compatibility)

prepare: install-dev ## Download the images and packages that the slow tests use.
	@$(BIN)/python -m tests.prepare

# Status 5 means that `make test` runs all tests of the named files.
test-full: prepare ## Run the tests that `make test` leaves out. Optional: TESTS="FILE FILE".
	$(PYTEST) --part=full $(if $(TESTS),$(TESTS) || [ $$? = 5 ])

test-all: install-dev ## Run all kinds of tests that have not passed for this commit, or some: make test-all KINDS="chaos fuzz".
	@$(BIN)/python -m tests.everything $(KINDS)

test-short: install-dev ## Run the short forms that CI runs in rotation: make test-short KINDS="chaos fuzz" SEED=2.
	@MAKEFLAGS= $(BIN)/python -m tests.everything --short --seed $(SEED) $(KINDS)

coverage: install-dev ## Show which statements the tests run, in all processes: make coverage OF="test chaos". Results add up.
	$(BIN)/python -m tests.measure_coverage make --keep-going $(or $(OF),test test-full)

durations: prepare ## Run all tests of both parts, and write the time of each file to tests/durations.toml.
	$(PYTEST) --part=quick --record-durations
	$(PYTEST) --part=full --record-durations

test-status: install ## Print the table of `make test-all`, also while it runs.
	@$(BIN)/python -m tests.everything --status

##@ Faults and attacks
.PHONY: sim explore nemesis chaos soak kills regions attack fuzz mutants

sim: install-dev ## Simulate Raft, the control plane and saved data: make sim SEEDS=1000. SEED=2 takes the next 1000 seeds.
	$(BIN)/python -m tests.sim.run --seeds $(SEEDS) --first-seed $$((($(SEED) - 1) * $(SEEDS)))
	$(BIN)/python -m tests.sim.data --seeds $(SEEDS) --first-seed $$((($(SEED) - 1) * $(SEEDS)))

explore: install-dev ## Check the gate of restorable sandboxes in all orders of events. Takes about an hour.
	$(BIN)/python -m tests.sim.gate

nemesis: install-dev ## Inject faults into real clusters, as root: make nemesis SECONDS=60.
	$(BIN)/python -m tests.nemesis.run --members 3 --workers 2 --seconds $(SECONDS) --seed $(SEED)
	$(BIN)/python -m tests.nemesis.run --members 5 --seconds $(SECONDS) --seed $(SEED)

chaos: install-dev ## Check the failure contract on a real cluster, as root: make chaos ONLY=leader.
	PYTHONPATH=.:proto $(BIN)/python -m tests.chaos.run $(addprefix --only=,$(ONLY))

soak: install-dev ## Run episodes under overlapping faults, as root: make soak MINUTES=60. Optional: FULL=no STORE=no SEED=2 FAULTS=no PLANT=leak.
	PYTHONPATH=.:proto $(BIN)/python -m tests.soak.run --minutes $(or $(MINUTES),3) --seed $(SEED) \
	  --store $(or $(STORE),yes) --faults $(or $(FAULTS),yes) $(if $(FULL),--full $(FULL)) $(if $(PLANT),--plant $(PLANT)) $(OPTIONS)

kills: install-dev ## Kill an agent and its sandboxes at random times: make kills KILLS=1000 RUNTIME=both.
	KILLS=$(KILLS) KILLS_SEED=$(SEED) KILLS_RUNTIME=$(RUNTIME) $(BIN)/python -m pytest -s tests/integration/agent/recovery/test_random_kills.py

regions: install-dev ## Run three regions with 50 and 150 ms between them, and cut one off (as root).
	PYTHONPATH=.:proto $(BIN)/python -m tests.regions.run

attack: install-dev ## Attack a project from another one through every port, and list the attempts (as root).
	@rm -f attack.txt
	PRISM_ATTACK_REPORT=attack.txt $(BIN)/python -m pytest -q tests/security/tenancy; status=$$?; cat attack.txt; exit $$status

fuzz: ## Send changed inputs to all code that reads hostile input: make fuzz SECONDS=300 ONLY=archive.
	@deploy/install.sh fuzz
	$(BIN)/python -m tests.fuzz.run --seconds $(SECONDS) $(if $(ONLY),--only $(ONLY))

mutants: install-dev ## Check that tests find known bugs and broken promises: make mutants ONLY=security.
	$(BIN)/python -m tests.sim.mutants $(ONLY)

##@ Runtimes and kernels
.PHONY: runtimes gvisor vm-kernel vm vm-debian13 vm-programs cgroup2 cgroup2-all systems arm64

runtimes: install-dev ## Run the tests that every runtime must pass, and print a table by runtime (as root).
	$(BIN)/python -m pytest -q tests/integration/agent/suite --table

gvisor: install ## Install the recommended release of gVisor, and test it.
	@deploy/fetch_gvisor.sh
	@$(BIN)/prism-agent --probe --runtime=gvisor --log-level=error

vm-kernel: install ## Unpack Debian's cloud kernel for the runtime vm, and test it. It needs: apt install qemu-system-x86 kmod.
	@deploy/fetch_vm_kernel.sh
	@$(BIN)/prism-agent --probe --runtime=vm --log-level=error

VM_TESTS = tests/integration/agent/suite tests/integration/agent/runtimes/test_vm*.py tests/security/test_vm.py \
  tests/integration/test_saved_*.py tests/integration/test_isolation.py tests/integration/test_privileged.py tests/integration/test_changes.py \
  tests/integration/test_mounts.py tests/integration/test_origins.py tests/integration/downloads/test_allowing.py \
  tests/integration/test_exact_steps.py::test_a_restore_brings_back_a_large_step \
  tests/integration/test_reverse.py::test_a_reverse_forward_streams_in_other_runtimes

# The tests that depend most on the versions of QEMU, virtiofsd and the kernel, and build no image of Debian.
VM_TESTS_OF_VERSIONS = -k "not openssl" tests/unit/agent/runtime/test_vm.py tests/security/test_vm.py \
  tests/integration/agent/runtimes/test_vm.py tests/integration/agent/runtimes/test_vm_memory.py
VM_PYTEST = PRISM_TEST_VM=$(or $(ACCELERATOR),emulation) $(BIN)/python -m pytest -q --timeout=900

vm: install-dev ## Run all tests of the runtime vm (as root): make vm ACCELERATOR=kvm TESTS=FILE. The default is emulation, which is slow.
	$(VM_PYTEST) $(or $(TESTS),--table $(VM_TESTS))

vm-debian13: install-dev ## Test the runtime vm with the QEMU, virtiofsd and kernel of Debian 13 (as root). Optional: ACCELERATOR=kvm TESTS=FILE.
	tests/vm/debian13.sh env $(VM_PYTEST) $(or $(TESTS),$(VM_TESTS_OF_VERSIONS))

vm-programs: install-dev ## Save and restore each runtime with PostgreSQL, Jupyter, Node, gunicorn and tmux: make vm-programs TRIPS=200.
	PRISM_TEST_VM=$(or $(ACCELERATOR),emulation) PRISM_TEST_TRIPS=$(TRIPS) $(BIN)/python -m pytest -q -s \
	  tests/integration/test_saved_programs.py

cgroup2: install-dev ## Run the sandbox tests in a virtual machine with cgroup v2 (30 minutes). Optional: KERNEL=debian13 TESTS=FILE.
	tests/vm/run.sh $(TESTS)

cgroup2-all: install-dev ## Run the tests of `make test` with cgroup v2, under the emulated kernel of Debian 13 (hours). Optional: RESULTS=DIRECTORY.
	tests/vm/all.sh

systems: install-dev ## Use a fresh clone on an emulated Debian 13 with systemd, and imitate common nodes, as root: make systems ONLY=as_user.
	tests/vm/systems/run.sh $(ONLY)

arm64: install-dev ## Cross-compile for ARM64, and run the tests of the C code and of sandboxes on an emulated machine.
	KERNEL=arm64 tests/vm/run.sh $(TESTS)

##@ Tests with other programs
.PHONY: providers harnesses downloads logins clouds kubernetes suite compare-api compare-builds compare-compose

providers: install-dev ## Test the providers for agent frameworks: make providers PROVIDER=inspect_ai.
	$(BIN)/python -m tests.providers.run $(PROVIDER)

harnesses: install-dev ## Check that a killed node changes no score in any harness, as root: make harnesses OPTIONS=--help.
	PYTHONPATH=.:proto $(BIN)/python -m tests.harnesses.run $(OPTIONS)

.PHONY: harnesses-inside
harnesses-inside: install-dev ## Kill a node under real agents that Harbor runs, as root: make harnesses-inside OPTIONS=--help.
	PYTHONPATH=.:proto $(BIN)/python -m tests.harnesses.inside.run $(OPTIONS)

downloads: install-dev ## Run package managers, git and builds with each mode of --downloads, and Claude Code and Codex, as root.
	@tests/downloads/install.sh
	$(BIN)/python -m pytest -rPs $(or $(TESTS),tests/downloads/test_*.py)

logins: install-dev ## Log in at a real provider of OpenID Connect, npm's oidc-provider. Needs Node.js.
	@command -v npm >/dev/null || { echo "make logins needs Node.js: apt-get install nodejs npm" >&2; exit 1; }
	cd tests/logins && npm ci --no-progress --ignore-scripts
	$(BIN)/python -m pytest tests/logins/test_oidc_provider.py

clouds: ## Test the providers of node groups with simulated clouds, and with a real Slurm and Ray.
	@deploy/install.sh clouds
	$(BIN)/python -m pip install -q --disable-pip-version-check --upgrade --target build/clouds \
	  -c constraints.txt -r tests/clouds/requirements.txt
	PYTHONPATH=build/clouds $(BIN)/python -m pytest $(or $(TESTS),tests/clouds)

kubernetes: install-dev ## Install, upgrade and remove the Helm chart in a real Kubernetes, or say what is missing (as root).
	$(BIN)/python -m pytest -q tests/kubernetes

suite: install-dev ## Run Harbor's tasks on Prism and on Docker without the internet, and compare, as root: make suite TASKS=DIRECTORY.
	PYTHONPATH=.:proto $(BIN)/python -m tests.suite.run $(if $(TASKS),--tasks $(TASKS)) $(OPTIONS)

compare-api: install-dev ## Send the same requests to Docker and to prismctl docker, and compare each field, as root.
	PYTHONPATH=.:proto $(BIN)/python -m tests.docker_parity.api

compare-builds: install-dev ## Build Dockerfiles with Prism and with Docker, and compare, as root: make compare-builds ONLY=copy SEED=2.
	PYTHONPATH=.:proto $(BIN)/python -m tests.docker_parity.run --seed $(SEED) $(OPTIONS) $(ONLY)

compare-compose: ## Read compose files with Prism and with docker-compose, and compare: make compare-compose FILES=DIRECTORY.
	@deploy/install.sh compose
	$(BIN)/python -m tests.compose.compare --seed $(SEED) $(OPTIONS) $(FILES)

##@ The console, the site and the benchmarks
.PHONY: console site site-test recording bench

console: ## Build the web console after a change in prism_gateway/console. Needs Node.js.
	@command -v npm >/dev/null || { echo "make console needs Node.js: apt-get install nodejs npm" >&2; exit 1; }
	cd prism_gateway/console && npm ci --no-progress && npm run check && npm run build

site: build/tools/site ## Build the documentation site in build/site/html. It needs no server: open index.html.
	PYTHONPATH=build/tools/site $(BIN)/python -m deploy.site.build

site-test: install-dev site ## Use the site in a browser, wide and narrow.
	$(BIN)/python -m pytest -q --timeout=600 tests/site/test_site.py

recording: up ## Make the recording of the README again, from a real run.
	$(BIN)/python docs/record.py

bench: install-dev ## Measure temporary clusters, and update docs/benchmarks.md: make bench ROUNDS=1 ONLY="first-command fork".
	$(if $(if $(ONLY),$(filter overload large-cluster,$(ONLY)),all),$(BIN)/pip install --quiet matplotlib)
	PYTHONPATH=.:proto $(BIN)/python bench/run.py --rounds $(ROUNDS) --seconds $(SECONDS) \
	  $(if $(COUNT),--count $(COUNT),--record) $(if $(AGAINST),--against $(AGAINST)) $(ONLY)

##@ Packages and releases
.PHONY: wheels deb image release image-test package-test install-test upgrade-test

wheels: install ## Build the wheels for this machine in dist/: all of Prism, only prismctl, and only the SDK.
	$(BIN)/python -m pip wheel -q --disable-pip-version-check --no-deps -w dist . ./prism_client
	PRISM_WHEEL=prismctl $(BIN)/python -m pip wheel -q --disable-pip-version-check --no-deps -w dist .
	@ls dist/*.whl

deb: install-dev ## Build a Debian package in dist/.
	@PYTHON=python deploy/package/build.sh dist

image: ## Build a container image with podman or docker.
	@deploy/container/build.sh --check
	@$(MAKE) --no-print-directory deb
	deploy/container/build.sh "$$(ls -t dist/*.deb | head -1)" localhost/prism

release: install-dev build/tools/site build/tools/release ## Build all files of a release from the last commit, in dist/. Uploads nothing.
	deploy/release/build.sh

image-test: deb ## Build the container image with Docker, and run a cluster in it with and without privileges, as root.
	$(BIN)/python -m tests.package.in_docker "$$(ls -t dist/*.deb | head -1)"

package-test: deb ## Install the package in a container with systemd, and use it, as root (5 minutes).
	tests/package/run.sh "$$(ls -t dist/*.deb | head -1)"

install-test: install-dev ## Install, use and remove a release's files on empty systems, as root: make install-test RELEASE=dist/prism-0.1.0.
	@test -x build/uv/bin/uv || $(BIN)/pip install --quiet --target build/uv uv
	RELEASE=$(or $(RELEASE),$(error name the directory of a release: RELEASE=…)) $(BIN)/python -m pytest -q tests/release/test_install.py

upgrade-test: install-dev ## Upgrade a cluster from a release's files to this tree, and go back: make upgrade-test RELEASE=dist/prism-0.1.0.
	RELEASE=$(or $(RELEASE),$(error name the directory of a release: RELEASE=…)) $(BIN)/python -m pytest -q tests/release/test_upgrade.py

##@ The checkout
.PHONY: constraints clean help

constraints: install-dev ## Write the installed package versions to constraints.txt.
	deploy/write_constraints.sh

clean: down ## Stop the cluster, and delete all generated files. The data of the cluster stays.
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

help: ## List the targets.
	@awk -F ':.*## ' '/^##@/ {print "\n" substr($$0, 5)} /^[a-z0-9-]+:.*## / {printf "  make %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
