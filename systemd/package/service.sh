#!/bin/sh
# The steps that both packages take to set up a host, and to stop and start the daemon.

# Create the user and directories, apply the kernel settings, and load the units.
configure_host() {
  systemd-sysusers meshd.conf
  systemd-tmpfiles --create meshd.conf || true

  # This must happen before forwarding is turned on; see accept-ra. Existing lines are kept, because the
  # default route may be missing during a later run.
  ra=/etc/sysctl.d/89-meshd-accept-ra.conf
  mkdir -p /etc/sysctl.d
  touch "$ra"
  { cat "$ra"; /usr/lib/meshd/accept-ra; } | sort -u >"$ra.new"
  mv "$ra.new" "$ra"
  if ! /usr/lib/meshd/apply-sysctl "$ra" /usr/lib/sysctl.d/90-meshd.conf; then
    echo "meshd: warning: some kernel settings of /usr/lib/sysctl.d/90-meshd.conf were refused; meshctl status lists the missing ones" >&2
  fi

  # Update the hook that `meshctl libvirt enable` has installed.
  [ ! -f /etc/libvirt/hooks/qemu.d/meshd-local ] || meshctl libvirt enable >/dev/null || true

  /usr/lib/meshd/check-docker | sed 's/^/meshd: warning: /' >&2

  if [ -d /run/systemd/system ]; then
    systemctl --system daemon-reload >/dev/null || true
    /usr/lib/meshd/load-drop-ins | sed 's/^/meshd: warning: /' >&2
  fi
}

# Start the daemon if a removal had stopped it, and fail otherwise. A daemon that meshctl leave or an operator
# had stopped stays down. $1 is systemctl, or the distribution's wrapper for it.
start_after_reinstall() {
  [ -e /var/lib/meshd/removed ] || return 1
  rm -f /var/lib/meshd/removed
  "$1" start meshd.service >/dev/null || true
}

# Restart a running daemon. $1 is systemctl, or the distribution's wrapper for it. Up to 0.2.2587, published ports
# ignored the firewall's input rules, and the daemon reported no closed ports. After such a daemon, list them.
restart_upgraded() {
  is_news=
  if systemctl --quiet is-active meshd.service; then # otherwise meshctl could start it through its socket
    meshctl -o json status 2>/dev/null | grep -q '"closed_ports"' || is_news=yes
  fi
  "$1" try-restart meshd.service >/dev/null && [ -n "$is_news" ] || return 0
  closed=$(meshctl status -v 2>/dev/null | sed -n 's/^closed port: *//p')
  [ -z "$closed" ] || printf '%s\n' "published ports now obey this host's firewall, so this upgrade affects these ports:" "$closed" |
    sed 's/^/meshd: warning: /' >&2
}

# Stop all units, and warn if endpoints are still attached. $1 is systemctl, or the distribution's wrapper for it.
stop_for_removal() {
  endpoints=$(find /sys/class/net -maxdepth 1 -name 'mh*' 2>/dev/null | wc -l)
  if [ "$endpoints" -gt 0 ]; then
    echo "meshd: warning: $endpoints endpoint(s) still attached on this host keep their traffic for now, but" >&2
    echo "meshd: warning: nothing maintains their network any more. Detach them, or reinstall meshd. A purge disconnects them." >&2
  fi
  if [ -d /run/systemd/system ]; then
    ! systemctl --quiet is-active meshd.service || touch /var/lib/meshd/removed # see start_after_reinstall
    "$1" stop meshd.service meshd.socket meshd-cni.socket meshd-docker.socket meshd-dns.socket \
      meshd-acceleration.socket meshd-docker-names.socket meshd-docker-sync.socket meshd-docker-down.socket \
      meshd-clients.socket meshd-clients.service meshd-kubernetes.socket meshd-kubernetes.service \
      meshd-runtimes.target meshd-shutdown.service meshd-unreachable.service >/dev/null 2>&1 || true
    systemctl stop 'meshd-docker-names@*' || true # it stands in for a stopped daemon
  fi
}
