# An image for the scheduler and the workers. `make image` sets BASE, PYTHON and PINS to match yours.
ARG BASE=docker.io/library/python:3.13-slim
FROM $BASE

ARG PYTHON=3.13
RUN python --version | grep "^Python $PYTHON\." \
    || { echo "The command python of the base image must be Python $PYTHON"; exit 1; }

# PINS lists versions, such as numpy==2.4.6. PACKAGES lists what else to install, such as gcsfs.
ARG PINS=""
ARG PACKAGES=""
COPY . /src
# If the base image has no C++ compiler, pip fetches one for the kernels, which does not stay.
RUN printf '%s\n' $PINS > /src/pins.txt \
    && ZIG_GLOBAL_CACHE_DIR=/src/build/zig PIP_BREAK_SYSTEM_PACKAGES=1 python -m pip install \
        --no-cache-dir --constraint /src/pins.txt '/src[s3,dashboard]' $PACKAGES \
    && rm -rf /src/build

# dask-kubernetes, ECSCluster and FargateCluster call these commands, which Dask removed in 2026.6.
RUN for name in scheduler worker; do \
      printf '#!/bin/sh\nexec dask %s "$@"\n' $name > /usr/local/bin/dask-$name; \
      chmod +x /usr/local/bin/dask-$name; \
    done
