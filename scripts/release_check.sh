#!/usr/bin/env bash
# Run targets of the Makefile in turn, and skip those that have passed on this commit with these settings.
#   release_check.sh SETTINGS TARGET...
set -euo pipefail

settings=$1
shift
stamps=build/release-check

# MAKEFLAGS begins with the letters of make's options, which the targets inherit.
if [[ ${MAKEFLAGS:-} =~ ^[[:alpha:]]*i ]]; then
    echo "With --ignore-errors a failed target would count as passed. Run the check without that option." >&2
    exit 2
fi

# Prints what a stamp vouches for. With uncommitted or untracked files, or outside Git, it prints nothing.
checked_state() {
    local changes
    if changes=$(git status --porcelain --untracked-files=normal) && [ -z "$changes" ]; then
        echo "$(git rev-parse HEAD) $settings"
    fi
}

for target in "$@"; do
    stamp=$stamps/$target
    state=$(checked_state)
    if [ -f "$stamp" ] && [ "$(cat "$stamp")" = "$state" ]; then
        echo "==> $target has already passed on this commit"
        continue
    fi

    echo "==> $target"
    "${MAKE:-make}" --no-print-directory "$target"

    # A target takes long, and the tree may have changed meanwhile.
    if [ -n "$state" ] && [ "$(checked_state)" = "$state" ]; then
        mkdir -p "$stamps"
        echo "$state" > "$stamp"
    else
        echo "==> $target has passed, but will run again, since the tree was not one clean commit throughout"
    fi
done
