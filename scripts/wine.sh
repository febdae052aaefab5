#!/bin/bash
# Run Python for Windows on this checkout, under Wine: `bash scripts/wine.sh -m fallline list`.
# Needs Linux on x86-64 with micromamba, uv and Wine (Debian: `apt install wine wine64`).
# Python and the packages for the tests go to FALLLINE_WINE, by default .venv/windows.
set -euo pipefail

checkout=$(dirname "$(dirname "$(realpath "$0")")")
folder=${FALLLINE_WINE:-$checkout/.venv/windows}
python=$folder/python
version=$(<"$checkout/.python-version")

PATH=$checkout/.venv/bin:$PATH
for program in wine micromamba uv; do
    command -v "$program" >/dev/null || { echo "$0 needs the program $program." >&2; exit 2; }
done

export WINEPREFIX=$folder/wine WINEDEBUG=-all LC_ALL=C.UTF-8
disabled="mscoree,mshtml,winemenubuilder.exe,winedbg.exe"  # they would download, add menus or wait for a click
native="ucrtbase,msvcp140,vcruntime140,vcruntime140_1"     # Microsoft's C runtime, which comes with Python
export WINEDLLOVERRIDES="$disabled=;$native=n,b"

if [ ! -e "$folder/ready" ]; then
    micromamba create --yes --quiet --prefix "$python" --platform win-64 \
        --override-channels --channel conda-forge "python=$version"
    rm -rf "${python:?}/lib"  # a folder for Linux, which would hide Lib
    # WMI and CopyFile2 crash Wine 8. Python does without them where they are missing.
    echo 'import _winapi, sys; del _winapi.CopyFile2; sys.modules["_wmi"] = None' > "$python/Lib/sitecustomize.py"
    wine winecfg -v win10
    touch "$folder/ready"
fi

# Polars needs bcryptprimitives.dll, which Wine 8 lacks, and statsmodels imports Polars wherever it is installed.
echo polars > "$folder/excluded.txt"
uv pip install --quiet --python python3 --python-platform windows --python-version "$version" \
    --excludes "$folder/excluded.txt" \
    --target "$python/Lib/site-packages" -r "$checkout/pyproject.toml" --extra test -c "$checkout/constraints.txt"

# Through a pipe Python writes cp1252, as it does into a file on Windows.
export PYTHONPATH=Z:$checkout/src PYTHONPYCACHEPREFIX=Z:$folder/bytecode WINEPATH=Z:$python/Library/bin
wine "$python/python.exe" "$@" </dev/null 2>&1 | cat
