"""The gossip core of one host: membership, updates, state and encryption. No I/O."""

from meshd.node.authority import Trust as Trust
from meshd.node.core import Node as Node
from meshd.node.events import AdmissionChanged as AdmissionChanged
from meshd.node.events import Changed as Changed
from meshd.node.events import FetchWanted as FetchWanted
from meshd.node.events import JoinAsked as JoinAsked
from meshd.node.events import NodeEvent as NodeEvent
from meshd.node.events import PathChanged as PathChanged
from meshd.node.events import Received as Received
from meshd.node.events import Refused as Refused
from meshd.node.events import Renewed as Renewed
from meshd.node.events import RingChanged as RingChanged
from meshd.node.events import RouteChanged as RouteChanged
from meshd.node.events import StreamProbeWanted as StreamProbeWanted
from meshd.node.events import SyncWanted as SyncWanted
from meshd.node.events import TopologyChanged as TopologyChanged
from meshd.node.events import Withdrawn as Withdrawn
from meshd.node.pathmtu import Path as Path
from meshd.node.sync import SyncSession as SyncSession
