"""The daemon's features. A feature may use the features listed before it, whose hooks also run first."""

from meshd.addresses.feature import FEATURE as ADDRESSES
from meshd.bridges.feature import FEATURE as BRIDGES
from meshd.diagnose.feature import FEATURE as DIAGNOSE
from meshd.dns.feature import FEATURE as DNS
from meshd.docker.feature import FEATURE as DOCKER
from meshd.endpoints.feature import FEATURE as ENDPOINTS
from meshd.feature import Feature
from meshd.feeds.feature import FEATURE as FEEDS
from meshd.hosts.feature import FEATURE as HOSTS
from meshd.hosts.narrowpaths import FEATURE as NARROW_PATHS
from meshd.monitor.feature import FEATURE as MONITOR
from meshd.networks.feature import FEATURE as NETWORKS
from meshd.policy.enforce import FEATURE as POLICY_ENFORCEMENT
from meshd.policy.feature import FEATURE as POLICY
from meshd.policy.handover import FEATURE as POLICY_HANDOVER
from meshd.policy.ledger import FEATURE as POLICY_LEDGER
from meshd.policy.outside_feature import FEATURE as POLICY_OUTSIDE
from meshd.runtime import eventlog
from meshd.services.backend_feature import FEATURE as BACKENDS
from meshd.services.feature import FEATURE as SERVICES
from meshd.services.reach_feature import FEATURE as REACH

FEATURES = (
    Feature(eventlog.hooks),
    NETWORKS,
    ADDRESSES,
    DNS,
    ENDPOINTS,
    MONITOR,
    HOSTS,
    NARROW_PATHS,
    BRIDGES,
    SERVICES,
    BACKENDS,
    REACH,
    FEEDS,
    POLICY,
    POLICY_ENFORCEMENT,
    POLICY_LEDGER,
    POLICY_OUTSIDE,
    POLICY_HANDOVER,
    DIAGNOSE,
    DOCKER,
)
