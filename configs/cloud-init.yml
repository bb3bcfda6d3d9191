#cloud-config
# Installs meshd on a new Debian host and joins an existing cluster. See docs/operation/fleet.md.
# Replace the token, the package's URL and its checksum. User data stays readable on the machine and in the provider's
# console, so give each machine its own token from `meshctl token`, which works once, within an hour.
package_update: true
packages:
  - curl
write_files:
  - path: /run/meshd-join/token
    permissions: "0600"
    content: REPLACE-WITH-THE-TOKEN
  - path: /run/meshd-join/run
    permissions: "0700"
    content: |
      #!/bin/sh -e
      trap 'rm -r /run/meshd-join' EXIT
      curl --fail --silent --show-error --location --output /var/cache/meshd.deb https://files.example.com/meshd.deb
      echo "REPLACE-WITH-THE-SHA256  /var/cache/meshd.deb" | sha256sum --check
      DEBIAN_FRONTEND=noninteractive apt-get install --yes /var/cache/meshd.deb
      meshctl join --token-file /run/meshd-join/token
runcmd:
  - [sh, -e, /run/meshd-join/run]
