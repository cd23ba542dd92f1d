#!/usr/bin/env bash
# Usage: windows.sh FOLDER PINS. Creates FOLDER/python, which runs Python for Windows under wine,
# with the package in FOLDER/package and our dependencies in the versions that PINS lists.
# Needs uv and micromamba.
set -euo pipefail
folder=$(realpath -m "$1")
mkdir -p "$folder"
command -v wine >/dev/null || apt-get install -y -qq --no-install-recommends wine wine64
# Before 3.13, the clock of Python for Windows is so coarse that distributed hangs under wine.
[ -e "$folder/env/python.exe" ] ||
    micromamba create -q -y -p "$folder/env" --platform win-64 -c conda-forge python=3.13 ucrt
# wine crashes on Python's queries of WMI, and the module `platform` can do without them.
rm -f "$folder/env/DLLs/_wmi.pyd"
uv pip install -q --python "$(command -v python)" --python-version 3.13 --only-binary :all: \
    --python-platform x86_64-pc-windows-msvc --target "$folder/env/Lib/site-packages" \
    -r pyproject.toml -c "$2" matplotlib
cat >"$folder/python" <<END
#!/usr/bin/env bash
set -o pipefail
# NumPy needs Microsoft's C library, since wine's lacks some functions.
export WINEDLLOVERRIDES='ucrtbase,vcruntime140,vcruntime140_1,msvcp140,vcomp140=n,b;mscoree,mshtml='
export WINEPREFIX='$folder/prefix' WINEDEBUG=-all WINEPATH='Z:$folder/env;Z:$folder/env/Library/bin'
export PYTHONPATH='Z:$folder/package'
# Under wine, Python starts only if its standard streams are pipes or a terminal.
true | wine '$folder/env/python.exe' "\$@" 2>&1 | cat
END
chmod +x "$folder/python"
WINEPREFIX="$folder/prefix" WINEDEBUG=-all WINEDLLOVERRIDES=mscoree,mshtml= wine winecfg -v win10
