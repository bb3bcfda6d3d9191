# Traefik as the HTTPS entrance of a meshd network. docs/guides/feeds.md has the steps.
#
# Set `traefik = true` under [feeds] in this host's meshd.toml, put cert.pem and key.pem into tls/, and run:
#
#     MESHD_NETWORK=blue docker compose up -d
services:
  traefik:
    image: traefik:v3.7
    restart: unless-stopped
    command:
      - --providers.http.endpoint=http://169.254.53.53:7954/traefik
      - --providers.http.pollInterval=500ms
      - --providers.providersThrottleDuration=100ms
      - --providers.file.filename=/etc/traefik/tls/certificates.yml
      - --entryPoints.web.address=:80
      - --entryPoints.web.http.redirections.entryPoint.to=websecure
      # meshd's routes use the entry point with this name.
      - --entryPoints.websecure.address=:443
      - --entryPoints.websecure.http.tls=true
      - --global.checkNewVersion=false
      - --global.sendAnonymousUsage=false
    volumes:
      - ./tls:/etc/traefik/tls:ro
    networks: [mesh]
    labels:
      # Every host opens ports 80 and 443, and forwards them to a host that runs Traefik.
      meshd.service: traefik 80 443 publish=80:80 publish=443:443 check=tcp

networks:
  mesh:
    name: ${MESHD_NETWORK:-blue}
    external: true
