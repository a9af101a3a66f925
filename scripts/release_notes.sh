#!/bin/sh
# release_notes.sh DIRECTORY VERSION: prints the beginning of a release's notes, which names the files that DIRECTORY lacks.
# Prints nothing if all files are there. Fails if a file for x86-64 is missing, because a release needs those.
set -eu
[ $# = 2 ] || { sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p}' "$0" >&2; exit 2; }
directory=$1
version=$2

# list_missing FILE...: prints an item of a Markdown list for each file that is missing or empty.
list_missing() {
    for file; do
        [ -s "$directory/$file" ] || echo "- \`$file\`"
    done
}

mandatory=$(list_missing "p2p-core-$version-x86_64-linux.tar.gz" "p2p-node_${version}_amd64.deb" \
    "p2p-node-$version-1.x86_64.rpm")
if [ -n "$mandatory" ]; then
    printf '%s\n' "a release needs these files for x86-64; see the log of their build:" "$mandatory" >&2
    exit 1
fi

optional=$(list_missing "p2p-core-$version-aarch64-linux.tar.gz" "p2p-node_${version}_arm64.deb" \
    "p2p-node-$version-1.aarch64.rpm" "p2p-core-$version-arm64-macos.tar.gz")
if [ -n "$optional" ]; then
    printf '%s\n' "This release lacks these files, because their build or its check failed:" "" "$optional"
fi
