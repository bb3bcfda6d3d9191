"""The Docker commands that `trace` and `doctor` suggest. Only a container's own host knows its id."""

from meshd import shell
from meshd.config import DockerSettings, docker_host_options
from meshd.model import EndpointId
from meshd.system.agent.query import Query

# These ask an endpoint's host for the commands that unpause its container and that show its health log.
UNPAUSE_QUERY = Query("docker-unpause", EndpointId, str, timeout_s=1.0)
HEALTH_LOG_QUERY = Query("docker-health-log", EndpointId, str, timeout_s=1.0)
# This asks on which addresses and ports the container listens for an IP protocol.
LISTENING_QUERY = Query("docker-listening", tuple[EndpointId, int], list[tuple[str, int]], timeout_s=2.0)


def _docker_command(settings: DockerSettings, *arguments: str) -> str:
    """Return a command for the Docker engine that ``settings`` names."""
    return shell.quote_command("docker", *docker_host_options(settings.socket), *arguments)


def unpause_command(settings: DockerSettings, container: str) -> str:
    """Return the command that unpauses a container."""
    return _docker_command(settings, "unpause", container)


def health_log_command(settings: DockerSettings, container: str) -> str:
    """Return the command that shows the results of a container's last health checks."""
    return _docker_command(settings, "inspect", "--format", "{{json .State.Health}}", container)
