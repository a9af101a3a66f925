#!/bin/sh
# rpm_requirements.sh RPM OUT: writes an empty rpm that provides all that RPM requires. On Debian, rpm knows of no installed
# package, not even of glibc.
set -eu
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
{
    printf '%s\n' 'Name: requirements' 'Version: 1' 'Release: 1' 'Summary: stand-in' 'License: Apache-2.0' 'BuildArch: noarch'
    rpm --query --package --requires "$1" | sed '/^rpmlib(/d; /^config(/d; s/>=/=/; s/^/Provides: /'
    printf '%s\n' '%description' '%files'
} >"$work/requirements.spec"
rpmbuild -bb --quiet --define "_topdir $work" "$work/requirements.spec"
cp "$work"/RPMS/noarch/*.rpm "$2"
