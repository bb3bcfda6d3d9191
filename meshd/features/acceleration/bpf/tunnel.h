/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */
/*
 * Adds and removes the VXLAN headers (RFC 7348) of single packets on an IPv4 underlay.
 *
 * GSO and GRO packets stay with the VXLAN device. They cost little for each byte, and BPF cannot clear the
 * tunnel's offload state from a packet that GRO has merged.
 */
#pragma once

#include <linux/if_packet.h>
#include <linux/pkt_cls.h>

#include "packet.h"

#define AF_INET			2
#define LOOPBACK_IFINDEX	1
#define TUNNEL_TTL		64	/* VXLAN_TTL in core/plan/objects.py */
#define VXLAN_HAS_VNI		0x08000000
#define ECN_MASK		3
#define ECN_ECT0		2
#define ECN_CONGESTED		3

/* The bytes between the NIC's Ethernet header and the container's IP header. */
struct tunnel {
	struct iphdr ip;
	struct udphdr udp;
	__be32 flags;
	__be32 vni;	/* in the upper 24 bits */
	struct ethhdr eth;
};

#define TUNNEL_BYTES	50	/* the struct without its padding */
/*
 * The largest tunnel packet that is built here. bpf_fib_lookup knows learned and locked path MTUs, but it
 * overlooks one that a route merely states. So the VXLAN device sends the sizes that a route may forbid.
 */
#define LARGEST_BYTES	1280
#define INNER_FRAME_AT	(ETH_HLEN + __builtin_offsetof(struct tunnel, eth))

static __always_inline __u8 ecn_of(const struct packet *packet)
{
	return (is_ipv4(packet) ? packet->ip4.tos : packet->ip6.flow_lbl[0] >> 4) & ECN_MASK;
}

static __always_inline __u16 transport_checksum(const struct packet *packet)
{
	return packet->protocol == IPPROTO_TCP ? packet->tcp.check : packet->udp.check;
}

static __always_inline __u16 pseudo_header_sum(const struct packet *packet)
{
	return fold(sum_words(packet->source.ip, sizeof(packet->source.ip)) +
		    sum_words(packet->destination.ip, sizeof(packet->destination.ip)) +
		    bpf_htons(packet->protocol) + bpf_htons(packet->transport_bytes));
}

/* Returns whether the container's own checksum covers everything after its IP header. */
static __always_inline bool is_checksummed(const struct packet *packet)
{
	return packet->protocol == IPPROTO_TCP ||
	       (packet->udp.check && bpf_ntohs(packet->udp.len) == packet->transport_bytes);
}

/*
 * Returns the sum that the tunnel's UDP checksum covers, provided that the container's checksum is correct.
 *
 * A TCP or UDP packet with a correct checksum adds up to the complement of its pseudo-header. So the payload
 * need not be read, and the NIC may fill that checksum in later.
 */
static __always_inline __u16 tunnel_sum(const struct tunnel *tunnel, const struct packet *packet)
{
	__u64 sum = (__u64)tunnel->ip.saddr + tunnel->ip.daddr + bpf_htons(IPPROTO_UDP) + tunnel->udp.len;

	sum += sum_words(&tunnel->udp, TUNNEL_BYTES - sizeof(tunnel->ip) - sizeof(__be16)) + tunnel->eth.h_proto;
	if (!is_ipv4(packet)) /* an intact IPv4 header adds up to zero */
		sum += sum_words(&packet->ip6, sizeof(packet->ip6));
	return fold(sum + (__u16)~pseudo_header_sum(packet));
}

/*
 * Chooses the tunnel's source port for a packet's flow, and makes the VXLAN device choose the same one.
 * With two ports, routers and the receiver's NIC would reorder the flow.
 *
 * The device takes `hash ^ hash << 16` as a fraction of the range of ports (udp_flow_src_port). Kernels
 * differ in whether that range includes the last port. The smallest fractions that reach a port in the
 * shorter range give the same port in the longer one. Flows are spread over those fractions, because qdiscs
 * such as fq_codel tell flows apart by the hash.
 */
static __always_inline __be16 pin_source_port(struct __sk_buff *skb, const struct location *receiver)
{
	__u64 ports = (__u16)(receiver->last_source - receiver->first_source);
	__u32 hash = bpf_get_hash_recalc(skb);

	if (!ports)
		return bpf_htons(receiver->first_source);

	__u64 offset = (__u64)(hash ^ hash << 16) * ports >> 32;
	__u32 choices = 0xffffffff / (__u32)(ports * (ports + 1));
	__u32 fraction = (offset << 32) / ports + 1 + hash % choices;

	bpf_set_hash(skb, fraction ^ fraction << 16); /* the shuffle is its own inverse */
	return bpf_htons(receiver->first_source + offset);
}

/*
 * Finds the next hop for a tunnel packet. Fails if the route leaves by another device, if the packet exceeds
 * the path MTU, or if the neighbour is unresolved. The VXLAN device handles all of those.
 */
static __always_inline bool route(struct __sk_buff *skb, const struct tunnel *tunnel, __u32 device,
				  struct bpf_redir_neigh *next_hop)
{
	struct bpf_fib_lookup query = {
		.family = AF_INET,
		.l4_protocol = IPPROTO_UDP,
		.sport = tunnel->udp.source,
		.dport = tunnel->udp.dest,
		.tot_len = bpf_ntohs(tunnel->ip.tot_len),
		.ifindex = LOOPBACK_IFINDEX, /* routing rules see the host's own packets as coming from there */
		.ipv4_src = tunnel->ip.saddr,
		.ipv4_dst = tunnel->ip.daddr,
	};

	if (bpf_fib_lookup(skb, &query, sizeof(query), 0) != BPF_FIB_LKUP_RET_SUCCESS)
		return false;
	*next_hop = (struct bpf_redir_neigh){ .nh_family = AF_INET, .ipv4_nh = query.ipv4_dst };
	return query.ifindex == device && query.family == AF_INET;
}

/* Sends a packet to the NIC as the VXLAN device would. Returns TC_ACT_UNSPEC if it has left it unchanged. */
static __always_inline int encapsulate(struct __sk_buff *skb, const struct packet *packet,
				       const struct underlay *underlay, __be16 source_port)
{
	/*
	 * A checksum that is left to the NIC holds the pseudo-header's sum, and will be correct. Any other may
	 * be wrong, and then the tunnel's would be too.
	 */
	if (skb->gso_size || !is_checksummed(packet) || transport_checksum(packet) != pseudo_header_sum(packet))
		return TC_ACT_UNSPEC;
	if (skb->len - ETH_HLEN + TUNNEL_BYTES > LARGEST_BYTES)
		return TC_ACT_UNSPEC;

	__u16 bytes = skb->len - ETH_HLEN + TUNNEL_BYTES;
	__u8 ecn = ecn_of(packet);
	struct bpf_redir_neigh next_hop;
	struct tunnel tunnel = {
		.ip = {
			.version = 4,
			.ihl = 5,
			.tos = ecn == ECN_CONGESTED ? ECN_ECT0 : ecn,
			.tot_len = bpf_htons(bytes),
			.frag_off = bpf_htons(IP_DONT_FRAGMENT), /* so the id may stay 0 (RFC 6864) */
			.ttl = TUNNEL_TTL,
			.protocol = IPPROTO_UDP,
		},
		.udp = { .source = source_port, .dest = underlay->port, .len = bpf_htons(bytes - sizeof(tunnel.ip)) },
		.flags = bpf_htonl(VXLAN_HAS_VNI),
		.vni = bpf_htonl(packet->source.vni << 8),
	};

	tunnel.ip.saddr = underlay->vtep;
	tunnel.ip.daddr = packet->receiver.vtep;
	if (!route(skb, &tunnel, underlay->device, &next_hop))
		return TC_ACT_UNSPEC;
	__builtin_memcpy(&tunnel.eth, __builtin_assume_aligned(&packet->eth, 2), ETH_HLEN);
	tunnel.ip.check = ~fold(sum_words(&tunnel.ip, sizeof(tunnel.ip)));
	tunnel.udp.check = (__u16)~tunnel_sum(&tunnel, packet) ?: 0xffff; /* 0 would mean "no checksum" */

	/* The flags tell the NIC's driver where the container's headers are. */
	if (bpf_skb_adjust_room(skb, TUNNEL_BYTES, BPF_ADJ_ROOM_MAC,
				BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 | BPF_F_ADJ_ROOM_ENCAP_L4_UDP |
				BPF_F_ADJ_ROOM_ENCAP_L2_ETH | BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN)))
		return TC_ACT_UNSPEC;
	if (bpf_skb_store_bytes(skb, ETH_HLEN, &tunnel, TUNNEL_BYTES, BPF_F_RECOMPUTE_CSUM))
		return TC_ACT_SHOT;
	/* Unlike the MAC from the route lookup, this keeps the kernel checking that the neighbour is alive. */
	return bpf_redirect_neigh(underlay->device, &next_hop, sizeof(next_hop), 0);
}

/* Reads the headers of a VXLAN packet for this host, or of its first fragment. Fails for other packets. */
static __always_inline bool read_tunnel(struct __sk_buff *skb, const struct underlay *underlay,
					struct tunnel *tunnel)
{
	return skb->protocol == bpf_htons(ETH_P_IP) && skb->pkt_type == PACKET_HOST && !skb->vlan_present &&
	       skb->ifindex == underlay->device && read_header(skb, ETH_HLEN, tunnel, TUNNEL_BYTES) &&
	       tunnel->ip.protocol == IPPROTO_UDP && tunnel->ip.ihl == 5 && tunnel->ip.daddr == underlay->vtep &&
	       !(tunnel->ip.frag_off & bpf_htons(IP_FRAGMENT_OFFSET)) && tunnel->udp.dest == underlay->port;
}

/* Returns whether a VXLAN packet is single, whole and well formed. */
static __always_inline bool is_plain_tunnel(struct __sk_buff *skb, const struct tunnel *tunnel)
{
	__u32 bytes = skb->len - ETH_HLEN;

	return !skb->gso_size && is_plain_ipv4(&tunnel->ip, bytes) &&
	       bpf_ntohs(tunnel->udp.len) == bytes - sizeof(tunnel->ip) &&
	       tunnel->flags == bpf_htonl(VXLAN_HAS_VNI) && !(tunnel->vni & bpf_htonl(0xff));
}

/*
 * Returns whether the tunnel's headers can be dropped without losing information.
 *
 * The VXLAN device copies a router's congestion mark into the container's packet. And the host verifies the
 * tunnel's checksum. This verifies its share for the headers, and the container verifies the rest.
 */
static __always_inline bool is_redundant(const struct tunnel *tunnel, const struct packet *packet)
{
	__u8 ecn = tunnel->ip.tos & ECN_MASK;

	return (!ecn || ecn == ecn_of(packet)) && is_checksummed(packet) && tunnel_sum(tunnel, packet) == 0xffff;
}

/* Sends the frame in a VXLAN packet to its container. Returns TC_ACT_UNSPEC if it has left it unchanged. */
static __always_inline int decapsulate(struct __sk_buff *skb, const struct packet *packet)
{
	/*
	 * Shrinking keeps a checksum that the NIC has computed (CHECKSUM_COMPLETE) right. It also forgets that
	 * the NIC has verified one (CHECKSUM_UNNECESSARY), because that may have been only the tunnel's.
	 */
	if (is_ipv4(packet)) {
		if (bpf_skb_adjust_room(skb, -TUNNEL_BYTES, BPF_ADJ_ROOM_MAC, 0))
			return TC_ACT_UNSPEC;
	} else {
		/* Only this sets skb->protocol on Linux 6.1. It inserts the bytes by which IPv6's header is longer. */
		int inserted = sizeof(struct ipv6hdr) - sizeof(struct iphdr);
		__u32 hash = skb->hash; /* the next call clears it, and RPS would then reorder the flow */

		if (bpf_skb_change_proto(skb, bpf_htons(ETH_P_IPV6), 0))
			return TC_ACT_UNSPEC;
		if (bpf_skb_adjust_room(skb, -TUNNEL_BYTES - inserted, BPF_ADJ_ROOM_MAC, 0))
			return TC_ACT_SHOT;
		if (hash)
			bpf_set_hash(skb, hash);
	}
	if (bpf_skb_store_bytes(skb, 0, &packet->eth, ETH_HLEN, 0)) /* the NIC's sum omits this header */
		return TC_ACT_SHOT;
	return bpf_redirect(packet->receiver.device, 0);
}
