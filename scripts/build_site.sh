#!/usr/bin/env bash
# Builds the manual as a static site in target/site, with the sidebar of docs/SUMMARY.md. Fails if a page is missing from
# the sidebar, if mdBook warns, or if a link, anchor or image of the site leads nowhere.
#
# Needs git and python3. mdBook comes from conda-forge, into target/interop, if micromamba is installed; otherwise cargo
# compiles it.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

if (($#)); then
    sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p}' scripts/build_site.sh >&2
    exit 2
fi

mdbook_version=0.5.2

# shellcheck source=scripts/lib/programs.sh
. scripts/lib/programs.sh

mkdir -p "${CARGO_TARGET_DIR:-target}/interop"
target=$(realpath "${CARGO_TARGET_DIR:-target}")
mdbook=$(conda_program mdbook "$target/interop" "$mdbook_version")
if [[ -z $mdbook ]]; then
    cargo install --locked --debug --root "$target/interop" "mdbook@$mdbook_version"
    mdbook=$target/interop/bin/mdbook
fi

book=$(mktemp -d)
trap 'rm -rf "$book"' EXIT
cp scripts/site/* "$book"
python3 scripts/lib/stage_site.py "$book/src"
MDBOOK_LOG=warn "$mdbook" build "$book" --dest-dir "$target/site" 2>&1 | tee "$book/warnings" >&2
# A warning means lost text, such as a <NAME> outside of backticks, which a browser takes for a tag.
[[ ! -s $book/warnings ]]
python3 scripts/lib/check_site.py "$target/site"
echo "open $target/site/index.html"
