# systemd/rpm/build defines meshd_version and meshd_files, the folder with the package's files.
# meshd_bundled and meshd_licenses describe the libraries in that folder.

# RHEL 9's python3 is too old. RHEL 9, RHEL 10 and Fedora all offer this version, so one package fits them all.
%global python /usr/bin/python3.12
# Do not strip or compile anything: the files stay byte for byte those of the Debian package.
%global __os_install_post %{nil}
%global _build_id_links none
# A format that RHEL 9's rpm reads, whichever rpm builds it.
%global _rpmformat 4
%global _binary_payload w6.xzdio

Name: meshd
Version: %{meshd_version}
Release: 1
Summary: Container network between bare-metal hosts, without a central store
# The second license is that of the BPF programs.
License: Apache-2.0 AND (BSD-2-Clause OR GPL-2.0-only) %{meshd_licenses}
Provides: %{meshd_bundled}
AutoReqProv: no
# The CNI plugin runs on the system's own python3.
Requires: %{python}, /usr/bin/python3, glibc >= 2.34, nftables >= 1:1.0.6, iproute, libbpf, systemd >= 252
Requires: findutils, gawk, shadow-utils, util-linux
Requires(preun): findutils, gawk, iproute, nftables, systemd
Requires(postun): systemd
Recommends: iproute-tc
Suggests: openssh-clients

%description
One daemon on every host. Hosts find each other by gossip over encrypted UDP,
each knows where every container's interface is, and from that each programs
its own kernel: VXLAN overlays, bridges, macvlan and ipvlan networks.

The command is meshctl; "meshctl init" makes the first host of a cluster.

%install
cp -a "%{meshd_files}/." "%{buildroot}"
cd "%{buildroot}"
sed -i '1s|/usr/bin/python3|%{python}|' usr/bin/meshctl usr/sbin/meshd
# Own the bytecode that posttrans compiles.
find usr/lib/meshd -name '*.py' | sed -E 's|(.*)/(.*)py$|\1/__pycache__/\2cpython-312.pyc|' |
  awk '{ print "%%ghost %%attr(0644, root, root) /" $0; sub("/[^/]*$", ""); print "%%ghost %%dir %%attr(0755, root, root) /" $0 }' |
  sort -u >"%{_builddir}/bytecode"

# The RPM of 0.2.2314 had libvirt's hook. Keep it where a guest uses it; posttrans updates the copy.
%pre
hook=/etc/libvirt/hooks/qemu.d/meshd
if [ -f $hook ] && { [ -d /run/libvirt/meshd ] || grep -qs /run/libvirt/meshd/ /etc/libvirt/qemu/*.xml; }; then
  cp -a $hook $hook-local
fi

# Unlike post, this runs after an upgrade has deleted the files of the other version.
%posttrans
. /usr/lib/meshd/service.sh
rm -f /usr/sbin/meshd-purge
%{python} -I -m compileall -qf /usr/lib/meshd
configure_host
if [ -d /run/systemd/system ]; then
  start_after_reinstall systemctl || restart_upgraded systemctl
fi

# $1 is 0 for an erase. An upgrade does not stop the daemon.
%preun
if [ "$1" = 0 ]; then
  . /usr/lib/meshd/service.sh
  . /usr/lib/meshd/cleanup.sh
  stop_for_removal systemctl
  finish_removal meshd-purge
  install /usr/lib/meshd/meshd-purge /usr/sbin/ &&
    echo "meshd: the settings, keys and state are kept; to delete them, run: meshd-purge" >&2
fi
find /usr/lib/meshd -name __pycache__ -prune -exec rm -r {} + || true

%postun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
  systemctl daemon-reload || true
fi

%files -f bytecode
%dir /etc/needrestart
%dir /etc/needrestart/conf.d
%config(noreplace) /etc/needrestart/conf.d/meshd.conf
/usr/bin/meshctl
/usr/sbin/meshd
/usr/lib/meshd
/usr/lib/NetworkManager
/usr/lib/*.d/*
/usr/lib/systemd/*/*
/usr/share/bash-completion
/usr/share/fish
/usr/share/zsh
/usr/share/man/*/*
/usr/share/doc/meshd
%license /usr/share/licenses/meshd
