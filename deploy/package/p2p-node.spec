# scripts/build_release.sh defines the macros p2p_*. Its tree of files is that of the Debian package, too.

# The programs are stripped, and the pages compressed, already.
%global __os_install_post %{nil}
%global _build_id_links none
# Whatever the build host prefers, RHEL 9 reads these, also in FIPS mode.
%global _binary_payload w9.gzdio
%global _binary_filedigest_algorithm 8

Name: p2p-node
Version: %{p2p_version}
Release: 1
Summary: %{p2p_summary}
License: Apache-2.0
Requires: systemd >= 247
Recommends: ca-certificates
Suggests: logrotate

%description
%{p2p_description}

%install
cp -a %{p2p_tree}/. %{buildroot}

%post -f %{p2p_postinst}

%preun
# The argument is the number of versions that remain. In an upgrade, the new one has already restarted the node.
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl stop p2p-node.service
fi

%postun
# Configuration, certificates and state are kept: they may include the only copy of the CA's key.
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi

%files -f %{p2p_files}
