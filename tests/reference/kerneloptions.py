"""docs/reference/kernel.md: the kernel options that meshd needs."""

from meshd.core.plan.kerneloptions import OPTIONAL, REQUIRED
from tests.reference.markdown import code, document, table

INTRODUCTION = """
Debian 12's kernels for x86-64 and arm64 have every option on this page. On another kernel, run `meshctl doctor`, which lists each
missing option as `absent`. It tests device types and nftables directly, and looks up the other options in `/proc/config.gz` or
`/boot/config-*`. For the kernel's settings, see [sysctl settings](sysctl.md).

## Required options

The options that these depend on, such as `CONFIG_NF_CONNTRACK` and `CONFIG_IPV6`, are required too. So is `CONFIG_NFT_COUNTER` on kernels
that still have that option.
"""

FEATURES = """
## Options for single features
"""

MISSING = """
On Linux 6.1 and earlier, `CONFIG_NF_CONNTRACK_TIMEOUT` also needs `CONFIG_NFT_OBJREF`.

## If an option is missing

| Missing option | Result |
| --- | --- |
| conntrack timeouts, log or reject | meshd loads its rules without these statements, and drops packets instead of rejecting them. Only `doctor` mentions it |
| a device type | Containers on this host cannot attach to such a network. WireGuard can run in user space instead |
| one that network policy needs | Isolated endpoints on this host are cut off, new ones cannot attach, and `doctor` fails |
| any other | The feature does not work on this host. While the host would use its rules, `status` has one line that names the option |

Cutting endpoints off takes `CONFIG_NET_SCH_INGRESS` and `CONFIG_NET_CLS_BPF`. If one of these is missing as well, the kernel has no way
to enforce a new isolation on running containers. `meshctl policy isolate` then fails, and says that the change is not in force.

If you load a missing module with `modprobe`, meshd uses it within about a minute, without a restart.

## Raspberry Pi

Raspberry Pi's 64-bit kernel configurations, `bcm2711_defconfig` and `bcm2712_defconfig`, have all options except
`CONFIG_NF_CONNTRACK_TIMEOUT` and `CONFIG_DEBUG_INFO_BTF`. So acceleration is unavailable, and a half-closed connection is forgotten after
the host's own timeout, which is 60 seconds by default.

They also lack `CONFIG_INET_UDP_DIAG`, so meshd reads the host's UDP ports from `/proc`. There, a socket on all IPv6 addresses always counts
as using the IPv4 port too.

This comes from reading the two configurations. meshd has not been run on a Raspberry Pi or its kernel.
"""


def page() -> str:
    def cells(option):
        return code(f"CONFIG_{option.name}"), code(option.module) if option.module else ""

    required = table(("Option", "Module"), map(cells, REQUIRED))
    optional = table(
        ("Option", "Module", "Needed for"), ((*cells(each), each.needed_for) for each in OPTIONAL)
    )
    blocks = (INTRODUCTION, required, FEATURES, optional, MISSING)
    return document("Kernel options", "meshd/core/plan/kerneloptions.py", *blocks)
