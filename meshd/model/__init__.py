"""The shared data types: ids, replicated records (``Item``) and their bodies. No I/O and no clock.

All cluster state is one map of records, Key -> (version, body). The higher version wins, whichever host sends
it (state/store.py). A ``dead`` record is a tombstone. Membership is in the same map (kind MEMBER), so one
digest covers it and everything that depends on it.

records.py lists the kinds of record. Their bodies are in hosts.py, networks.py, endpoints.py and services.py.
Other packages import all names from here.

Most structs set ``gc=False``. They are frozen and hold only plain values, so they cannot form cycles. There
are hundreds of thousands of them, and tracking them would stall the event loop for 0.1-0.4 s per collection
(tests/bench/bench_scale.py).
"""

from meshd.model.endpoints import HOST_NETNS as HOST_NETNS
from meshd.model.endpoints import MOVED as MOVED
from meshd.model.endpoints import UNKNOWN_NETNS as UNKNOWN_NETNS
from meshd.model.endpoints import Attachment as Attachment
from meshd.model.endpoints import Client as Client
from meshd.model.endpoints import ClientRemoval as ClientRemoval
from meshd.model.endpoints import ContainerRef as ContainerRef
from meshd.model.endpoints import Endpoint as Endpoint
from meshd.model.endpoints import FormerAddress as FormerAddress
from meshd.model.endpoints import GuestAddress as GuestAddress
from meshd.model.endpoints import Released as Released
from meshd.model.endpoints import WaitingGuest as WaitingGuest
from meshd.model.fields import ADDRESSES_KEPT as ADDRESSES_KEPT
from meshd.model.fields import ID_BYTES as ID_BYTES
from meshd.model.fields import SEEN_MAX as SEEN_MAX
from meshd.model.fields import U16 as U16
from meshd.model.fields import U32 as U32
from meshd.model.fields import U64 as U64
from meshd.model.fields import Address as Address
from meshd.model.fields import EndpointId as EndpointId
from meshd.model.fields import Extensible as Extensible
from meshd.model.fields import HostId as HostId
from meshd.model.fields import Id16 as Id16
from meshd.model.fields import IfName as IfName
from meshd.model.fields import Mac as Mac
from meshd.model.fields import Name as Name
from meshd.model.fields import NetworkId as NetworkId
from meshd.model.fields import PackedIp as PackedIp
from meshd.model.fields import Port as Port
from meshd.model.fields import Proof as Proof
from meshd.model.fields import PublicKey as PublicKey
from meshd.model.fields import Rng as Rng
from meshd.model.fields import Seen as Seen
from meshd.model.fields import SessionId as SessionId
from meshd.model.fields import Short as Short
from meshd.model.fields import Signature as Signature
from meshd.model.formatting import NAMED_MAX as NAMED_MAX
from meshd.model.formatting import text_first as text_first
from meshd.model.formatting import text_id as text_id
from meshd.model.formatting import text_ip as text_ip
from meshd.model.formatting import text_mac as text_mac
from meshd.model.hosts import RELAYS_MAX as RELAYS_MAX
from meshd.model.hosts import Admission as Admission
from meshd.model.hosts import Forgotten as Forgotten
from meshd.model.hosts import HostFacts as HostFacts
from meshd.model.hosts import Invitation as Invitation
from meshd.model.hosts import MemberFacts as MemberFacts
from meshd.model.hosts import Noticed as Noticed
from meshd.model.hosts import Rank as Rank
from meshd.model.hosts import RingKeyFacts as RingKeyFacts
from meshd.model.hosts import Roll as Roll
from meshd.model.hosts import Route as Route
from meshd.model.hosts import Unchecked as Unchecked
from meshd.model.networks import NO_PARENT as NO_PARENT
from meshd.model.networks import Bridge as Bridge
from meshd.model.networks import BridgePort as BridgePort
from meshd.model.networks import Confirmed as Confirmed
from meshd.model.networks import DockerNetwork as DockerNetwork
from meshd.model.networks import Grant as Grant
from meshd.model.networks import Network as Network
from meshd.model.networks import Removed as Removed
from meshd.model.networks import Subnet as Subnet
from meshd.model.networks import Takeover as Takeover
from meshd.model.records import ALWAYS_SIGNED as ALWAYS_SIGNED
from meshd.model.records import DEAD_BODY as DEAD_BODY
from meshd.model.records import FIRST_LOCAL_KIND as FIRST_LOCAL_KIND
from meshd.model.records import KINDS as KINDS
from meshd.model.records import LIVE_BODY as LIVE_BODY
from meshd.model.records import RESTORABLE as RESTORABLE
from meshd.model.records import SIGNED as SIGNED
from meshd.model.records import Body as Body
from meshd.model.records import Item as Item
from meshd.model.records import Key as Key
from meshd.model.records import Kind as Kind
from meshd.model.records import KindSpec as KindSpec
from meshd.model.records import Opaque as Opaque
from meshd.model.records import Version as Version
from meshd.model.records import carries_authority as carries_authority
from meshd.model.services import APPLIED_FILES_MAX as APPLIED_FILES_MAX
from meshd.model.services import CRASHES_MAX as CRASHES_MAX
from meshd.model.services import LEFT_DOWN as LEFT_DOWN
from meshd.model.services import SIDECAR_CUT_OFF as SIDECAR_CUT_OFF
from meshd.model.services import START_FAILED as START_FAILED
from meshd.model.services import WITHOUT_DOCKER as WITHOUT_DOCKER
from meshd.model.services import AppliedObject as AppliedObject
from meshd.model.services import Crash as Crash
from meshd.model.services import Crashes as Crashes
from meshd.model.services import DataLocation as DataLocation
from meshd.model.services import DnsRecord as DnsRecord
from meshd.model.services import Isolation as Isolation
from meshd.model.services import LanClaim as LanClaim
from meshd.model.services import LanClaims as LanClaims
from meshd.model.services import LostAddress as LostAddress
from meshd.model.services import RecordedMount as RecordedMount
from meshd.model.services import Replaced as Replaced
from meshd.model.services import Rule as Rule
from meshd.model.services import RuleHistory as RuleHistory
from meshd.model.services import Service as Service
from meshd.model.services import Withheld as Withheld
