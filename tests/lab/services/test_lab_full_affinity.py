"""A service with affinity, after more callers than the kernel's map has room for."""

import re
import struct
from pathlib import Path

import pytest

from meshctl.lab.host import wait_for
from meshd.core.plan.elements import SetElementKey
from meshd.features.services.balancing import poolrules
from meshd.system.kernel.firewall import nftelements, nfttool
from meshd.system.kernel.netlink import netlink
from tests.support.lab_services import PUBLISHED, site_in
from tests.support.sockets import ask, entered

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

TABLE = "meshd_services"


def first_values(host, name):
    with entered(host.ns):
        chunks = nfttool.dump_set(nfttool.SetName("inet", TABLE, f"m_{name}"), 0)
    return {data for chunk in chunks for _, data in nftelements.parse(name, chunk)}


def fill_pins(host, backend):
    callers = range(0, 1 << 32, (1 << 32) // poolrules.PINS_MAX)
    pins = {SetElementKey("pins4", struct.pack("II", caller, 7)): backend for caller in callers}
    begin = nftelements.batch_begin_message()
    with entered(host.ns), netlink.connect("the pins", netlink.NETLINK_NETFILTER) as link:
        for message in nftelements.pack_add(TABLE, pins, poolrules.SETS):
            # The kernel refuses elements while its hash table grows.
            wait_for("room", 30, lambda one=message: not link.send_transaction([one], begin, nftelements.END))


def peak_megabytes(host):
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{host.pid}/status").read_text())[1]) >> 10


def test_full_affinity_map_serves_new_callers_and_is_shared_with_little_memory(lab2, overlay, attach):
    one, two = lab2.hosts
    with site_in(lab2, attach) as site:
        old = site.backend(one, overlay)
        site.create(overlay, published=PUBLISHED, affinity=True)
        (number,) = first_values(one, "choices4")
        before = peak_megabytes(one)
        fill_pins(one, number)
        assert ask(lab2.lan, one.address, 8080)[0] == old.name
        site.backend(two, overlay)
        wait_for("the pins to reach host2", 300, lambda: first_values(two, "pins4") == {number})
        assert peak_megabytes(one) - before < 80
