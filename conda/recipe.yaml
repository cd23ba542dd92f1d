# Builds the conda package from this checkout:
#   rattler-build build --recipe conda/recipe.yaml --channel conda-forge
# Dependencies are those of pyproject.toml, which a test compares.
schema_version: 1

context:
  version: "0.3.0"

package:
  name: dask-dml
  version: ${{ version }}

source:
  path: ..

build:
  skip: win  # There, the kernels need the wheel ziglang; use pip.
  python:
    version_independent: true  # The kernels use the stable ABI, so each platform needs one package.
  script: python -m pip install . --no-deps --no-build-isolation

requirements:
  build:
    - ${{ compiler('cxx') }}
  host:
    - python 3.11.*
    - python-abi3 3.11.*
    - pip
    - setuptools >=77
  run:
    - python >=3.11
    - chardetng-py >=0.3.5,<0.4
    - click >=8.2,<9
    - cloudpickle >=3
    - dask >=2026.7,<2027.2
    - distributed >=2026.7,<2027.2
    - python-duckdb >=2.0,<3
    - fsspec >=2025.3
    - google-crc32c >=1.9,<2
    - jinja2 >=3.1.2,<4
    - joblib >=1.5,<2
    - lazy-loader >=0.4
    - msgpack-python >=1.0.2,<2
    - numcodecs >=0.14,<1
    - numpy >=2.2,<3
    - pandas >=3.0.1,<4
    - psutil >=5.9,<8
    - pyarrow >=24
    - scikit-learn >=1.9,<1.11
    - scipy >=1.15,<2
    - threadpoolctl >=3.5,<4
    - tornado >=6.2,<7
    - tqdm >=4.67.1,<5
    - zarr >=3.1.6,<4

tests:
  - python:
      imports: dask_dml
      pip_check: true
  - files:
      source: [tests/package/installed.py]
    script: python tests/package/installed.py

about:
  summary: Fault-tolerant, deterministic distributed machine learning on Dask, with scikit-learn's API
  license: BSD-3-Clause
  license_file: LICENSE
