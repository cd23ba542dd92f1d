# Everything a person or a CI job runs. Needs Python 3.11 or later, make and git; all else goes to .venv.
PYTHON ?= $(shell command -v python3.11 || command -v python3)
VENV := .venv
PEERS := .venv-bench
TRIAL := .venv-trial
NEWEST := .venv-newest
LOWEST := .venv-lowest
UPSTREAM := .venv-upstream
DEPLOYMENTS := .venv-deployments
PLATFORMS := .platforms
SANITIZED := build/sanitized
NODE_MODULES := docs/examples/node_modules
NEWEST_PYTHON := 3.14
TORCH := 2.13.0
CLANG_FORMAT_VERSION := 19
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip --disable-pip-version-check

# The tests start hundreds of processes, which should not all have to parse the sources again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help install kernels demo test test-slow test-all test-soak test-newest test-lowest test-upstream test-platforms test-sanitizers test-races test-deployments coverage lint format docs dist image bench clean
.DEFAULT_GOAL := help

help:
	@echo "make demo      fit a model on the New York flights of 2013, killing a worker on the way"
	@echo "make test      run the quick tests      make test-slow the others that CI runs"
	@echo "make test-all  run every test           make test-soak with all parameters, for hours"
	@echo "make coverage  report what the quick tests cover"
	@echo "make test-newest, test-lowest, test-upstream  run them with other versions of the libraries"
	@echo "make test-platforms  fit models on Windows, ARM and an old x86 CPU, under wine and qemu"
	@echo "make test-sanitizers  run the kernels under AddressSanitizer and UBSan"
	@echo "make test-races  run the threads of the kernels under ThreadSanitizer"
	@echo "make test-deployments  run jobs on Slurm, dask-gateway, SSH, Kubernetes and an emulated EC2, on this machine"
	@echo "make lint      check Python and C++     make format    let ruff and clang-format rewrite"
	@echo "make docs      build docs/_build/html   make bench     measure, beside other programs"
	@echo "make dist      build and try the files of a release, in dist"
	@echo "make image     build a container image with your versions of Python and the packages"
	@echo "make install   the package, JupyterLab and example data, in $(VENV)"
	@echo "make kernels   compile the C++ files that have changed, as all targets do that need them"
	@echo "make clean     remove what make has made"

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "dask_dml needs Python 3.11 or later, this is " + sys.version.split()[0] + "; name another: make PYTHON=/path/to/python3.11")'
	$(PYTHON) -m venv $(VENV)
	$(PIP) install --quiet --upgrade 'pip>=26'  # the one that comes with Python may fail to resolve

# $(call build-kernels,ACTION,OPTIONS,VARIABLES). Without a usable C++ compiler, this first installs one.
define build-kernels
@needed=$$($(3) $(BIN)/python build_kernels.py requirements $(2)) && \
  { test -z "$$needed" || $(PIP) install --quiet "$$needed"; }
$(strip $(3) $(BIN)/python build_kernels.py $(1) $(2))
endef

# The script knows what has changed. All environments share the modules, which are beside their sources.
kernels: | $(BIN)/python
	$(call build-kernels,build)

# Three stamps: users do not wait for the tools of developers, nor the demo for JupyterLab.
$(VENV)/.stamp-demo: pyproject.toml | $(BIN)/python
	$(PIP) install --quiet --editable '.[examples]'
	@touch $@

$(VENV)/.stamp-user: pyproject.toml | $(BIN)/python
	@echo "Installing the package, JupyterLab and example data into $(VENV)"
	$(PIP) install --quiet --editable '.[embeddings,examples,notebook]'
	@touch $@ $(VENV)/.stamp-demo

$(VENV)/.stamp-dev: pyproject.toml | $(BIN)/python $(BIN)/nats-server
	@echo "Installing the tools of developers into $(VENV)"
	$(PIP) install --quiet 'uv>=0.9'  # pip would take several minutes longer for this many packages
	$(BIN)/uv pip install -q -p $(BIN)/python --compile-bytecode --editable '.[dev]'
	@touch $@ $(VENV)/.stamp-demo $(VENV)/.stamp-user

# PyTorch is large, so `make test` does without. For its CPU build, point PIP_EXTRA_INDEX_URL or
# PIP_FIND_LINKS at the wheels that PyTorch's installation guide names.
$(VENV)/.stamp-torch: | $(VENV)/.stamp-dev
	$(PIP) install --quiet 'torch==$(TORCH)' safetensors
	@touch $@

$(VENV)/.stamp-fine-tuning: | $(VENV)/.stamp-torch
	$(BIN)/uv pip install -q -p $(BIN)/python --group fine-tuning
	@touch $@

# The tests of the message queue need a broker. Debian's program runs from here, without rights.
$(BIN)/nats-server: | $(BIN)/python
	@if ! PATH="$$PATH:/usr/sbin" command -v nats-server >/dev/null; then \
	  if [ "$$(id -u)" = 0 ]; then apt-get update -qq; fi; \
	  cd $(VENV) && apt-get download -qq nats-server && \
	  dpkg-deb --fsys-tarfile nats-server_*.deb | tar -xO ./usr/sbin/nats-server >bin/.broker && \
	  chmod +x bin/.broker && mv bin/.broker bin/nats-server && rm nats-server_*.deb; \
	fi || echo "No nats-server was found: tests of the message queue are skipped."

# Other versions lay out the code differently.
$(BIN)/clang-format: | $(BIN)/python
	@for name in clang-format-$(CLANG_FORMAT_VERSION) clang-format; do \
	  if $$name --version 2>/dev/null | grep -q 'version $(CLANG_FORMAT_VERSION)\.'; then \
	    ln -sf "$$(command -v $$name)" $@; exit; \
	  fi; \
	done; \
	command -v micromamba >/dev/null || { echo "This needs clang-format $(CLANG_FORMAT_VERSION). Install" \
	  "the package clang-format-$(CLANG_FORMAT_VERSION) (Debian, Ubuntu), or micromamba, which fetches it."; exit 1; }; \
	micromamba create -q -y -p "$(CURDIR)/$(VENV)/clang" -c conda-forge clang-format=$(CLANG_FORMAT_VERSION) && \
	  ln -sf ../clang/bin/clang-format $@

# ONNX Runtime for Node, which slow tests of exported models use. Its script only fetches CUDA.
$(NODE_MODULES): docs/examples/package.json
	@cd docs/examples && npm install --silent --ignore-scripts --no-package-lock && touch node_modules \
	  || echo "npm could not install onnxruntime-node: the tests in Node are skipped."

# The programs that the benchmark compares with, and nothing of ours. Spark needs Java 17.
$(PEERS)/.stamp: pyproject.toml
	$(PYTHON) -m venv $(PEERS)
	$(PEERS)/bin/python -m pip install --quiet --upgrade 'pip>=26'
	$(PEERS)/bin/python -m pip --disable-pip-version-check install --quiet --group bench
	@touch $@

install: kernels $(VENV)/.stamp-user
	@echo "Done. Start with: $(BIN)/jupyter lab    or: $(BIN)/dask dml --help"

demo: kernels $(VENV)/.stamp-demo
	$(BIN)/dask dml demo

# The newest Python comes from conda-forge if micromamba is there, and otherwise from uv.
$(NEWEST)/.stamp: pyproject.toml | $(VENV)/.stamp-dev
	rm -rf $(NEWEST)
	if command -v micromamba >/dev/null; then \
	  micromamba create -q -y -p "$(CURDIR)/$(NEWEST)" -c conda-forge python=$(NEWEST_PYTHON); \
	else $(BIN)/uv venv -q -p $(NEWEST_PYTHON) $(NEWEST); fi
	$(BIN)/uv pip install -q -p $(NEWEST)/bin/python --editable '.[test]'
	@touch $@

# The package's own dependencies have their lowest declared versions; test tools adapt to them.
$(LOWEST)/.stamp: pyproject.toml | $(VENV)/.stamp-dev
	$(BIN)/uv venv -q --clear -p $(BIN)/python $(LOWEST)
	$(BIN)/uv pip compile -q -p $(LOWEST)/bin/python --resolution lowest-direct --only-binary :all: \
	  --no-deps pyproject.toml -o $(LOWEST)/pins.txt
	$(BIN)/uv pip install -q -p $(LOWEST)/bin/python -c $(LOWEST)/pins.txt --editable '.[test]'
	@touch $@

# Slurm, sshd and containerd come from Debian 12, and Kubernetes from conda-forge. All run from this folder.
$(DEPLOYMENTS)/.stamp: pyproject.toml tests/deployments/unpack_programs.sh | $(VENV)/.stamp-dev
	$(BIN)/uv venv -q --clear -p $(BIN)/python $(DEPLOYMENTS)
	$(BIN)/uv pip install -q -p $(DEPLOYMENTS)/bin/python --compile-bytecode --group deployments --editable '.[gateway,test]'
	tests/deployments/unpack_programs.sh $(DEPLOYMENTS)/debian
	! command -v micromamba >/dev/null || micromamba create -q -y -p "$(CURDIR)/$(DEPLOYMENTS)/kubernetes" \
	  -c conda-forge etcd kubernetes-client kubernetes-server
	@touch $@

# $(call run-tests,ENVIRONMENT,MARKS,OPTIONS). The tests of a file share one cluster, and files start in
# the order of tests/support/speed.py. Each process gets one BLAS thread, since more would spin.
PYTEST = OMP_NUM_THREADS=1 PATH="$$PATH:$(CURDIR)/$(BIN)" $(1)/bin/python -m pytest -m "$(2)" $(3)
run-tests = $(PYTEST) --dist loadfile --no-loadscope-reorder

# On two cores, a third process slows down tests that compute, but fills the waits of slow tests on
# clusters. Only the long tiers gain from starting twice.
run-quick-tests = $(call run-tests,$(1),not slow,-n 2 $(2))
define run-all-tests
$(call run-tests,$(VENV),,-n 2 --ignore=tests/on_clusters $(1))
$(call run-tests,$(VENV),,-n 3 tests/on_clusters $(1))
endef

test: kernels $(VENV)/.stamp-dev
	$(call run-quick-tests,$(VENV))

# What .ci/run adds to `make test`. tests/support/tiers.py describes the tiers.
test-slow: kernels $(VENV)/.stamp-dev $(VENV)/.stamp-torch $(NODE_MODULES)
	$(call run-tests,$(VENV),slow and not exhaustive,-n 3)

test-all: kernels $(VENV)/.stamp-dev $(VENV)/.stamp-torch $(NODE_MODULES)
	$(call run-all-tests)

test-soak: kernels $(VENV)/.stamp-dev $(VENV)/.stamp-torch $(NODE_MODULES)
	$(call run-all-tests,--soak)

test-newest: kernels $(NEWEST)/.stamp
	$(call run-quick-tests,$(NEWEST))

test-lowest: kernels $(LOWEST)/.stamp
	$(call run-quick-tests,$(LOWEST))

# The main branches of the libraries whose internals we use, built anew each time. This needs micromamba.
# The overrides lift the bounds of pyproject.toml, so that the dependencies are those of the newest releases.
UPSTREAM_REPOSITORIES := dask/dask dask/distributed scikit-learn/scikit-learn
RECOVERY_TESTS := tests/_utils/compat tests/on_clusters/faults tests/on_clusters/jobs
test-upstream: kernels $(VENV)/.stamp-dev
	rm -rf $(UPSTREAM)
	micromamba create -q -y -p "$(CURDIR)/$(UPSTREAM)" -c conda-forge python=$(NEWEST_PYTHON) cxx-compiler
	printf '%s\n' dask distributed scikit-learn >$(UPSTREAM)/unbounded.txt
	$(BIN)/uv pip install -q -p $(UPSTREAM)/bin/python --overrides $(UPSTREAM)/unbounded.txt \
	  --editable '.[test,torch]' cython meson-python ninja setuptools setuptools-scm
	micromamba run -p "$(CURDIR)/$(UPSTREAM)" $(BIN)/uv pip install -p $(UPSTREAM)/bin/python --no-deps \
	  --no-build-isolation $(UPSTREAM_REPOSITORIES:%=git+https://github.com/%)
	$(call run-quick-tests,$(UPSTREAM)); quick=$$?; \
	  $(call run-tests,$(UPSTREAM),slow,-n 3 $(RECOVERY_TESTS)) && exit $$quick

# $(call copy-package,FOLDER) makes a copy of the package, for other modules than those of the checkout.
copy-package = rm -rf $(1) && mkdir -p $(1) && cp -R dask_dml $(1) && rm -f $(1)/dask_dml/_math/kernels/*.so

# Python itself is not built with the sanitizers, so their library must be loaded first. Its `new` ends
# the process instead of throwing, so one test cannot run. A report is only seen with --capture=sys.
SANITIZE = PYTHONPATH="$(CURDIR)/$(SANITIZED):$(CURDIR)/tests/fuzzing" PYTHONSAFEPATH=1 \
  LD_PRELOAD="$$(g++ -print-file-name=libasan.so) $$(g++ -print-file-name=libstdc++.so)" \
  ASAN_OPTIONS=detect_leaks=0:allocator_may_return_null=1:handle_abort=1 UBSAN_OPTIONS=print_stacktrace=1
run-sanitized-tests = $(SANITIZE) $(call PYTEST,$(VENV),not slow,--capture=sys -k 'not lack_of_memory' $(1))
FAMILY_TESTS := tests/_math/loss tests/_math/matrix tests/_engine/solvers/linear_sums tests/cluster \
  tests/ensemble tests/recommendation $(patsubst %,tests/linear_model/test_%.py,categorical sgd sparse working_sets)
test-sanitizers: $(VENV)/.stamp-dev
	$(call copy-package,$(SANITIZED))
	$(call build-kernels,sanitize,--output $(SANITIZED)/dask_dml/_math/kernels,CXX=g++)
	$(SANITIZE) $(BIN)/python -c 'from dask_dml._math import kernels; assert "$(SANITIZED)" in kernels.__file__'
	DASK_DML__INSTRUCTION_SET=baseline PYTHONMALLOC=malloc $(call run-sanitized-tests,tests/_math/kernels)
	$(call run-sanitized-tests,tests/_math/kernels $(FAMILY_TESTS))
	$(SANITIZE) OMP_NUM_THREADS=1 $(BIN)/python tests/fuzzing/run.py saved_files --attempts 200

# The sanitizer needs fixed addresses, and does not survive a fork.
RACES := build/races
test-races: $(VENV)/.stamp-dev
	$(call copy-package,$(RACES))
	$(call build-kernels,build,--output $(RACES)/dask_dml/_math/kernels,CXX=g++ CXXFLAGS='-fsanitize=thread -O1 -g1')
	PYTHONPATH="$(CURDIR)/$(RACES)" PYTHONSAFEPATH=1 OPENBLAS_NUM_THREADS=1 \
	  TSAN_OPTIONS=halt_on_error=1:ignore_noninstrumented_modules=1 \
	  setarch -R env LD_PRELOAD="$$(g++ -print-file-name=libtsan.so)" \
	  $(BIN)/python -m pytest --capture=sys -m 'not soak and not fresh_process' -k 'not forked' \
	  $(patsubst %,tests/ensemble/test_%.py,local_growth sparse forests)

# $(call probe,PLATFORM,INSTRUCTION_SET). wine exits with status 0 even after a crash.
probe = $(PLATFORMS)/$(1)/python tests/platforms/probe.py $(PLATFORMS)/results | tee $(PLATFORMS)/$(1)/log && \
  grep -q '^passed with $(2)' $(PLATFORMS)/$(1)/log

# $(call cross-build,PLATFORM,ITS_NAME_IN_PYTHON,ITS_HEADERS,VARIABLES)
define cross-build
tests/platforms/$(1).sh $(PLATFORMS)/$(1) $(PLATFORMS)/pins.txt
$(call copy-package,$(PLATFORMS)/$(1)/package)
$(call build-kernels,build,--platform $(2) --include $(PLATFORMS)/$(1)/$(3) \
  --output $(PLATFORMS)/$(1)/package/dask_dml/_math/kernels,$(4))
endef

# These need Debian on x86-64 and micromamba, and root unless wine, qemu-user and the cross compiler are
# installed. Each platform must give the results of this machine.
PLATFORM_TESTS := test-old-x86 test-windows test-arm
.PHONY: probe-here $(PLATFORM_TESTS)
$(PLATFORM_TESTS): export PATH := $(CURDIR)/$(BIN):$(PATH)
test-platforms: $(PLATFORM_TESTS)

probe-here: kernels $(VENV)/.stamp-dev
	rm -rf $(PLATFORMS)/results && mkdir -p $(PLATFORMS)
	$(BIN)/uv pip freeze -q --python $(BIN)/python --exclude-editable >$(PLATFORMS)/pins.txt
	$(BIN)/python tests/platforms/probe.py $(PLATFORMS)/results

test-old-x86: probe-here
	PYTHONPATH="$(CURDIR)" tests/platforms/old_x86.sh $(PLATFORMS)/old_x86
	$(call probe,old_x86,baseline)

test-windows: probe-here
	$(call cross-build,windows,win-amd64,env/include)
	$(call probe,windows)

test-arm: probe-here
	$(call cross-build,arm,linux-aarch64,root/usr/include/python3.11,CXX=aarch64-linux-gnu-g++)
	$(call probe,arm,baseline)

# These tests mostly wait for time limits, so four run at a time. They print what they have measured.
# Those on EC2 and SSH need root, for their network namespaces.
test-deployments: kernels $(DEPLOYMENTS)/.stamp
	$(call PYTEST,$(DEPLOYMENTS)) -n 4 --dist worksteal -raP tests/deployments \
	  --ignore tests/deployments/test_kubernetes.py
	$(DEPLOYMENTS)/bin/python tests/support/sandbox.py -m pytest -m "" -raP tests/deployments/test_kubernetes.py

# The same run as test-newest: on the newest Python, measuring coverage costs almost no time.
coverage: kernels $(NEWEST)/.stamp
	$(call run-quick-tests,$(NEWEST),--cov --cov-report=)
	$(NEWEST)/bin/coverage html --quiet
	$(NEWEST)/bin/coverage report

CPP_FILES = $(shell find dask_dml/_math/kernels -name '[!.]*.cpp' -o -name '[!.]*.h')
lint: $(VENV)/.stamp-dev $(BIN)/clang-format
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports --no-cache
	$(BIN)/mypy
	@$(BIN)/clang-format --dry-run --Werror $(CPP_FILES)
	$(call build-kernels,lint)

format: $(VENV)/.stamp-dev $(BIN)/clang-format
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .
	@$(BIN)/clang-format -i $(CPP_FILES)

docs: kernels $(VENV)/.stamp-dev
	rm -rf docs/generated  # it would keep pages of names that are gone
	$(BIN)/python -m sphinx -W --keep-going -q -b html docs docs/_build/html

# The wheel is made from the source distribution, and tried where nothing else is installed. To try it
# on another version of Python: make dist PYTHON=python3.14
dist: $(VENV)/.stamp-dev
	rm -rf dist $(TRIAL)
	$(BIN)/python -m build --outdir dist .
	$(PYTHON) -m venv $(TRIAL)
	$(TRIAL)/bin/python -m pip --disable-pip-version-check install --quiet --no-compile --only-binary=:all: dist/*.whl
	$(TRIAL)/bin/python tests/package/installed.py
	rm -rf $(TRIAL)

# The versions are those of the active environment if it has this package, and otherwise those of .venv.
# s3fs needs a botocore that suits its aiobotocore, so that is only pinned together with it.
HAS_PACKAGE := import importlib.metadata as m, sys; m.version("dask-dml"); print(sys.executable)
LIST_PINS := import importlib.metadata as m; \
  names = {each.name for each in m.distributions()} - {None, "dask-dml", "dask_dml"}; \
  names -= set() if "aiobotocore" in names else {"botocore"}; \
  print(*(name + "==" + m.version(name).partition("+")[0] for name in sorted(names)))
IMAGE ?= dask-dml
IMAGE_PYTHON ?= $(shell python -I -c '$(HAS_PACKAGE)' 2>/dev/null || echo $(BIN)/python)
PYTHON_VERSION = $(shell $(IMAGE_PYTHON) -c 'import platform; print(platform.python_version())')
BASE ?= docker.io/library/python:$(PYTHON_VERSION)-slim
BUILDER ?= $(shell for each in docker podman buildah; do $$each info >/dev/null 2>&1 && echo $$each && break; done)
image:
	@$(IMAGE_PYTHON) -I -c '$(HAS_PACKAGE)' >/dev/null 2>&1 || \
	  { echo "$(IMAGE_PYTHON) lacks dask_dml: activate the environment that you work in, or run make install"; exit 1; }
	@test -n "$(BUILDER)" || { echo "make image needs docker, podman or buildah, and none of them works"; exit 1; }
	$(BUILDER) build --tag $(IMAGE) --build-arg BASE=$(BASE) --build-arg PYTHON=$(basename $(PYTHON_VERSION)) \
	  --build-arg PINS="$$($(IMAGE_PYTHON) -I -c '$(LIST_PINS)')" \
	  --build-arg PACKAGES="$(PACKAGES)" $(IMAGE_FLAGS) .

# The benchmark "topologies" drops packets in a network namespace, which needs root. "networks" reads
# Debian's copy of Fashion-MNIST.
bench: kernels $(VENV)/.stamp-dev $(VENV)/.stamp-fine-tuning $(PEERS)/.stamp
	@if [ "$$(id -u)" = 0 ] && ! { command -v ip && command -v nft && dpkg -s dataset-fashion-mnist; } >/dev/null 2>&1; then \
	  apt-get update -qq && apt-get install -y -qq --no-install-recommends iproute2 nftables dataset-fashion-mnist; \
	fi
	$(BIN)/python tests/benchmarks/run.py --peers $(PEERS)/bin/python $(BENCH)

clean:
	rm -rf $(VENV) $(PEERS) $(TRIAL) $(NEWEST) $(LOWEST) $(UPSTREAM) $(DEPLOYMENTS) $(PLATFORMS) $(NODE_MODULES) .coverage htmlcov build dist *.egg-info docs/_build docs/generated .mypy_cache .ruff_cache .pytest_cache .hypothesis
	rm -f dask_dml/_math/kernels/*.so dask_dml/_math/kernels/*.pyd
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
