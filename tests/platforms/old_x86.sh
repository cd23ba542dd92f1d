#!/usr/bin/env bash
# Usage: old_x86.sh FOLDER. Creates FOLDER/python, which runs the active Python under qemu, on a CPU
# of 2008 that has no AVX. An instruction that it lacks ends the process. Needs micromamba.
set -euo pipefail
folder=$(realpath -m "$1")
mkdir -p "$folder"
command -v qemu-x86_64 >/dev/null || apt-get install -y -qq --no-install-recommends qemu-user
ask() { python -P -c "import os, sys; print($1)"; }
# OPENBLAS_CORETYPE may tie OpenBLAS to the real CPU, so NumPy and SciPy get the reference BLAS.
pin() { echo "$1=$(ask "__import__('$1').__version__")"; }
version=$(ask '"%d.%d" % sys.version_info[:2]')
micromamba create -q -y -p "$folder/env" -c conda-forge \
    "python=$version" "$(pin numpy)" "$(pin scipy)" 'libblas=*=*netlib'
packages="$folder/env/lib/python$version/site-packages"
# With -0, sys.executable is this script, so that Dask's workers are emulated too.
cat >"$folder/python" <<END
#!/bin/sh
export PYTHONHOME='$(ask sys.base_prefix)' PYTHONPATH='$packages:$(ask '":".join(sys.path)')'
exec qemu-x86_64 -cpu Nehalem -0 '$folder/python' '$(ask 'os.path.realpath(sys.executable)')' "\$@"
END
chmod +x "$folder/python"
