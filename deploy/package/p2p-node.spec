# scripts/build_release.sh defines the macros p2p_*. Its tree of files is that of the Debian package, too.

# The programs are stripped, and the pages compressed, already.
%global __os_install_post %{nil}
%global _build_id_links none
# Whatever the build host prefers, RHEL 9 reads these, also in FIPS mode.
%global _binary_payload w9.gzdio
%global _binary_filedigest_algorithm 8
# The list of files marks the documentation. rpm would mark the licences in /usr/share/doc, too, and --excludedocs drop them.
%global __docdir_path %{nil}

Name: p2p-node
Version: %{p2p_version}
Release: 1
Summary: %{p2p_summary}
License: Apache-2.0
Requires: systemd >= 247
Requires: iproute
Requires: nftables
Recommends: ca-certificates
Suggests: logrotate

%description
%{p2p_description}

%install
cp -a %{p2p_tree}/. %{buildroot}

%post -f %{p2p_postinst}

%preun
# The argument is the number of versions that remain. In an upgrade, the new one has already restarted the node.
[ "$1" = 0 ] || exit 0
# rpm has no purge that would remove the unit's links later. Disabling needs no running systemd.
systemctl --no-reload disable p2p-node.service p2p-names.service
if [ -d /run/systemd/system ]; then
    systemctl stop p2p-node.service p2p-names.service
fi
# A read-only /etc/hosts must not prevent the removal.
p2pctl p2p-host --undo || :

%postun
# The link leads nowhere if the unit was masked, or after a downgrade to a release before 0.12.0. After a downgrade, the route
# stays until a reboot, for clients that still have a virtual IP.
link=/etc/systemd/system/sysinit.target.wants/p2p-names.service
if [ -L "$link" ] && [ ! -e "$link" ]; then
    rm -f "$link"
    if [ -d /run/systemd/system ]; then
        systemctl stop p2p-names.service || :
        systemctl daemon-reload
    fi
fi
# Configuration, certificates and state are kept: they may include the only copy of the CA's key.
[ "$1" = 0 ] || exit 0
# systemctl does not disable a masked unit, whose link now leads nowhere.
link=/etc/systemd/system/multi-user.target.wants/p2p-node.service
[ -e "$link" ] || rm -f "$link"
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi

%files -f %{p2p_files}
