#!/usr/bin/env bash
# Usage: arm.sh FOLDER PINS. Creates FOLDER/python, which runs Debian's Python for arm64 under qemu,
# with the package in FOLDER/package and our dependencies in the versions that PINS lists.
# Also fetches that Python's headers and a cross compiler. Needs uv and Debian 12.
set -euo pipefail
folder=$(realpath -m "$1")
mkdir -p "$folder"/apt/{lists,archives}/partial
: >"$folder/apt/status"
command -v qemu-aarch64 >/dev/null || apt-get install -y -qq --no-install-recommends qemu-user
command -v aarch64-linux-gnu-g++ >/dev/null ||
    apt-get install -y -qq --no-install-recommends g++-aarch64-linux-gnu
# apt gets its own package lists, so that the architectures of the system stay as they are.
apt=(apt-get -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o APT::Sandbox::User=root
    -o Dir::State::Lists="$folder/apt/lists" -o Dir::State::status="$folder/apt/status"
    -o Dir::Cache="$folder/apt")
"${apt[@]}" update
"${apt[@]}" install -y --download-only --no-install-recommends \
    python3.11 libpython3.11-dev libstdc++6 libgomp1 tzdata
for package in "$folder"/apt/archives/*.deb; do dpkg-deb -x "$package" "$folder/root"; done
uv pip install -q --python "$(command -v python)" --python-version 3.11 --only-binary :all: \
    --python-platform aarch64-manylinux_2_36 --compile-bytecode --target "$folder/site" \
    -r pyproject.toml -c "$2"
# With -0, sys.executable is this script, so that Dask's workers are emulated too.
cat >"$folder/python" <<END
#!/bin/sh
export PYTHONHOME='$folder/root/usr' PYTHONPATH='$folder/package:$folder/site'
exec qemu-aarch64 -cpu neoverse-n1 -L '$folder/root' -0 '$folder/python' '$folder/root/usr/bin/python3.11' "\$@"
END
chmod +x "$folder/python"
