// SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only
/*
 * The tc programs that accelerate overlay packets. docs/internals/acceleration.md has the design.
 * After a change in this folder, run `make bpf` to rebuild programs.o.
 *
 * The programs run at ingress, and filter nothing. A packet that they do not fully understand is left
 * unchanged (TC_ACT_UNSPEC), so the bridge and the firewall treat it as they would without acceleration.
 */
#include "flow.h"
#include "order.h"
#include "tunnel.h"

/* The kernel lets only GPL-compatible programs query conntrack and the routing table. */
char LICENSE[] SEC("license") = "Dual BSD/GPL";

/* Reads a frame that has arrived on a bridge port. Returns REDIRECTED if both ends match their entries. */
static __always_inline enum packet_path identify(struct __sk_buff *skb, struct packet *packet)
{
	__u32 device = skb->ifindex;
	const __u32 *vni = bpf_map_lookup_elem(&devices, &device);

	if (!vni)
		return UNLISTED;
	if (skb->vlan_present || !read_addresses(skb, 0, packet))
		return UNSUPPORTED;
	/* With the MAC and the address, the device makes this the same source check as the firewall's. */
	return locate_ends(packet, *vni) && packet->sender.device == device ? REDIRECTED : UNLISTED;
}

/* Sends a frame from a bridge port along `path`. */
static __always_inline int forward(struct __sk_buff *skb, const struct packet *packet, enum packet_path path)
{
	count(path);
	if (path == SAMPLED)
		skb->priority = SAMPLED_PRIORITY;
	/* bpf_redirect_peer is a little faster, but skips the port's rate limit, tc filters and captures. */
	return path == REDIRECTED ? bpf_redirect(packet->receiver.device, 0) : TC_ACT_UNSPEC;
}

/* Handles a frame from a container. */
SEC("tc")
int from_port(struct __sk_buff *skb)
{
	struct packet packet = {};
	enum packet_path path = identify(skb, &packet);

	if (path != REDIRECTED)
		return forward(skb, &packet, path);

	const struct underlay *underlay = packet.receiver.vtep ? current_underlay() : NULL;
	/* The flow's packets that cross the bridge need the same port, so this comes before the verdict. */
	__be16 source_port = underlay ? pin_source_port(skb, &packet.receiver) : 0;

	path = judge(skb, &packet, true);
	if (path == REDIRECTED && underlay) {
		int action = encapsulate(skb, &packet, underlay, source_port);

		if (action != TC_ACT_UNSPEC) {
			count(ENCAPSULATED);
			return action;
		}
	}
	return forward(skb, &packet, path);
}

/* Handles a frame that the VXLAN device has decapsulated. */
SEC("tc")
int from_vxlan(struct __sk_buff *skb)
{
	struct packet packet = {};
	enum packet_path path = identify(skb, &packet);

	collect_ticket(skb);
	if (path == REDIRECTED)
		path = judge(skb, &packet, true);
	return forward(skb, &packet, path);
}

/* Returns whether a VXLAN packet from the NIC may go straight to its container. */
static __always_inline bool may_decapsulate(struct __sk_buff *skb, const struct tunnel *tunnel,
					    struct packet *packet)
{
	if (!is_plain_tunnel(skb, tunnel) || !read_addresses(skb, INNER_FRAME_AT, packet))
		return false;
	/* The firewall accepts VXLAN from any member. This accepts it only from the sender's own host. */
	if (!locate_ends(packet, bpf_ntohl(tunnel->vni) >> 8) || !packet->sender.vtep ||
	    packet->sender.vtep != tunnel->ip.saddr)
		return false;
	/* `judge` comes last, because it forgets a young connection at its last segment. */
	return read_transport(skb, packet) && is_redundant(tunnel, packet) && judge(skb, packet, false) == REDIRECTED;
}

/* Handles any packet that the NIC receives. from_vxlan counts the VXLAN packets that are left to the kernel. */
SEC("tc")
int from_nic(struct __sk_buff *skb)
{
	const struct underlay *underlay = current_underlay();
	struct tunnel tunnel;

	if (!underlay || !read_tunnel(skb, underlay, &tunnel))
		return TC_ACT_UNSPEC;

	struct tickets *tickets = tickets_of(&tunnel.eth);
	struct packet packet = {};

	if (!tickets)
		return TC_ACT_UNSPEC;
	if (tickets->issued == tickets->collected && may_decapsulate(skb, &tunnel, &packet)) {
		int action = decapsulate(skb, &packet);

		if (action != TC_ACT_UNSPEC) {
			count(DECAPSULATED);
			return action;
		}
	}
	issue_ticket(skb, tickets);
	return TC_ACT_UNSPEC;
}

/*
 * The tc filters hold only the stubs below, which jump to the programs through this array. The kernel empties
 * the array when its last file descriptor is closed. So acceleration ends with the daemon, however that ends,
 * and a leftover filter cannot bypass an isolation or an IPsec policy that comes later.
 */
enum role { PORT, VXLAN, NIC, ROLES };

struct {
	__uint(type, BPF_MAP_TYPE_PROG_ARRAY);
	__uint(max_entries, ROLES);
	__type(key, __u32);
	__array(values, int (struct __sk_buff *));
} programs SEC(".maps") = {
	.values = { [PORT] = from_port, [VXLAN] = from_vxlan, [NIC] = from_nic },
};

SEC("tc")
int meshd_port(struct __sk_buff *skb)
{
	bpf_tail_call(skb, &programs, PORT);
	return TC_ACT_UNSPEC;
}

SEC("tc")
int meshd_vxlan(struct __sk_buff *skb)
{
	bpf_tail_call(skb, &programs, VXLAN);
	return TC_ACT_UNSPEC;
}

SEC("tc")
int meshd_nic(struct __sk_buff *skb)
{
	bpf_tail_call(skb, &programs, NIC);
	return TC_ACT_UNSPEC;
}
