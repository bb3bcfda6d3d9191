#!/bin/sh
# The steps that both packages take once the daemon has stopped for good. They need none of meshd's files.

forget_kernel_state() (
  : # @include systemd/install-scripts/forget
)

release_docker() (
  : # @include systemd/install-scripts/release-docker
)

# Keep the configuration, state and endpoints, and warn of Docker's networks. $1 is the command that purges them.
finish_removal() {
  [ -d /run/systemd/system ] || return 0
  release_docker warn "$1" || true
}

# Delete Docker's networks, the kernel objects, the configuration and the state. The caller deletes the users.
purge_host() {
  release_docker purge || true
  forget_kernel_state
  # Continue if rm fails, for example on a mount point. It prints the paths that it could not remove.
  rm -rf /etc/meshd /etc/meshd-kubernetes /var/lib/meshd /var/lib/meshd-compose /run/meshd /usr/lib/meshd || true
  rm -f /opt/cni/bin/meshd /usr/local/lib/netavark/meshd # from meshctl cni install and netavark install
  rm -f /etc/cni/net.d/10-meshd.conflist /etc/modules-load.d/meshd-kubernetes.conf # from cni install --network
  rm -f /etc/libvirt/hooks/qemu.d/meshd-local # from meshctl libvirt enable
  rm -f /etc/sysctl.d/89-meshd-accept-ra.conf /etc/systemd/system/*.wants/meshd.* /etc/systemd/system/*.wants/meshd-*
}
