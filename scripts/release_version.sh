#!/bin/sh
# release_version.sh [TAG]: prints the version in Cargo.toml. Fails if TAG names another version, because the files of the
# release would then not match their tag.
set -eu
cd "$(dirname "$0")/.."
tag=${1:-}

version=$(sed -n '/^\[workspace\.package\]/,/^\[/s/^version = "\(.*\)"$/\1/p' Cargo.toml)
if [ -z "$version" ]; then
    echo "Cargo.toml has no version in [workspace.package]" >&2
    exit 1
fi
if [ -n "$tag" ] && [ "$tag" != "v$version" ]; then
    echo "the tag is $tag, but Cargo.toml has version $version; tag a commit whose version matches" >&2
    exit 1
fi
echo "$version"
