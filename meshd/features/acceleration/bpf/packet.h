/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */
/*
 * Reads a container's frame and looks up its two ends.
 *
 * Headers are copied to the stack, so the same code works wherever a NIC's driver has left them.
 */
#pragma once

#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/tcp.h>
#include <linux/udp.h>

#include "maps.h"

#define IP_DONT_FRAGMENT	0x4000
#define IP_MORE_FRAGMENTS	0x2000
#define IP_FRAGMENT_OFFSET	0x1fff

struct packet {
	/* The first fields have the layout of the frame. */
	__u16 alignment;
	struct ethhdr eth;
	union {
		struct iphdr ip4;
		struct ipv6hdr ip6;
	};
	union {
		struct {
			__be16 source_port, destination_port;
		};
		struct tcphdr tcp;
		struct udphdr udp;
		__u8 icmp_type;
	};

	struct address source, destination;
	struct location sender, receiver;
	__u32 transport_bytes;	/* the length of the TCP, UDP or ICMP header and its payload */
	__u8 transport_at;	/* the offset of that header; the small type bounds it for the verifier */
	__u8 protocol;
};

static __always_inline bool is_ipv4(const struct packet *packet)
{
	return packet->eth.h_proto == bpf_htons(ETH_P_IP);
}

/* Copies a header of constant size. Only one outside the packet's linear part needs the slower helper. */
static __always_inline bool read_header(struct __sk_buff *skb, __u32 at, void *header, __u32 bytes)
{
	const void *start = (void *)(long)skb->data + at;

	if (start + bytes > (void *)(long)skb->data_end)
		return !bpf_skb_load_bytes(skb, at, header, bytes);
	__builtin_memcpy(__builtin_assume_aligned(header, 2), __builtin_assume_aligned(start, 2), bytes);
	return true;
}

/* Adds up 32-bit words for an Internet checksum (RFC 1071). `bytes` is a constant of at most 40. */
static __always_inline __u64 sum_words(const void *start, int bytes)
{
	const __u32 __attribute__((may_alias)) *words = start;
	__u64 sum = 0;

#pragma unroll /* clang unrolls the loop before it knows `bytes` */
	for (int i = 0; i < 10; i++)
		sum += i < bytes / 4 ? words[i] : 0;
	return sum;
}

/* Reduces a sum to 16 bits. Data that includes its correct checksum gives 0xffff. */
static __always_inline __u16 fold(__u64 sum)
{
	/* Adding a number to itself with its halves swapped leaves their sum and carry in the upper half. */
	__u32 half = (sum + (sum << 32 | sum >> 32)) >> 32;

	return (half + (half << 16 | half >> 16)) >> 16;
}

/* Returns whether an IPv4 header is intact, has no options, and belongs to a whole packet of this length. */
static __always_inline bool is_plain_ipv4(const struct iphdr *ip, __u32 bytes)
{
	return ip->version == 4 && ip->ihl == 5 && bpf_ntohs(ip->tot_len) == bytes &&
	       !(ip->frag_off & bpf_htons(IP_MORE_FRAGMENTS | IP_FRAGMENT_OFFSET)) &&
	       fold(sum_words(ip, sizeof(*ip))) == 0xffff;
}

/* Reads the Ethernet and IP headers of the frame that starts at offset `at`. Fails unless it is IP. */
static __always_inline bool read_addresses(struct __sk_buff *skb, __u32 at, struct packet *packet)
{
	if (!read_header(skb, at, &packet->eth, ETH_HLEN + sizeof(packet->ip4)))
		return false;
	if (is_ipv4(packet)) {
		packet->source = (struct address){ .version = 4, .ip = { packet->ip4.saddr } };
		packet->destination = (struct address){ .version = 4, .ip = { packet->ip4.daddr } };
		packet->protocol = packet->ip4.protocol;
		packet->transport_at = at + ETH_HLEN + sizeof(packet->ip4);
	} else {
		if (packet->eth.h_proto != bpf_htons(ETH_P_IPV6) ||
		    !read_header(skb, at + ETH_HLEN, &packet->ip6, sizeof(packet->ip6)))
			return false;
		packet->source.version = packet->destination.version = 6;
		__builtin_memcpy(packet->source.ip, &packet->ip6.saddr, sizeof(packet->source.ip));
		__builtin_memcpy(packet->destination.ip, &packet->ip6.daddr, sizeof(packet->destination.ip));
		packet->protocol = packet->ip6.nexthdr;
		packet->transport_at = at + ETH_HLEN + sizeof(packet->ip6);
	}
	packet->transport_bytes = skb->len - packet->transport_at;
	return true;
}

/* Returns whether the IP header is well formed, and ends where the frame does. */
static __always_inline bool is_plain(const struct packet *packet)
{
	if (is_ipv4(packet))
		return is_plain_ipv4(&packet->ip4, sizeof(packet->ip4) + packet->transport_bytes);
	return packet->ip6.version == 6 && bpf_ntohs(packet->ip6.payload_len) == packet->transport_bytes;
}

/* Reads the TCP header, or else the 8 bytes that UDP and ICMP headers have. */
static __always_inline bool read_transport(struct __sk_buff *skb, struct packet *packet)
{
	if (packet->protocol == IPPROTO_TCP)
		return read_header(skb, packet->transport_at, &packet->tcp, sizeof(packet->tcp));
	return read_header(skb, packet->transport_at, &packet->udp, sizeof(packet->udp));
}

/* Copies an address's entry to `found`. Fails if there is none, or if the entry has another MAC. */
static __always_inline bool locate(const struct address *address, const __u8 *mac, struct location *found)
{
	const struct location *entry = bpf_map_lookup_elem(&endpoints, address);

	if (!entry)
		return false;
	/* The kernel may reuse a deleted entry's memory at once, so check and use only the copy. */
	*found = *entry;

	const __u16 __attribute__((may_alias)) *seen = (void *)mac, *listed = (void *)found->mac;

	return seen[0] == listed[0] && seen[1] == listed[1] && seen[2] == listed[2];
}

/* Finds the sender and the receiver within one network. They must be behind different bridge ports. */
static __always_inline bool locate_ends(struct packet *packet, __u32 vni)
{
	packet->source.vni = packet->destination.vni = vni;
	return locate(&packet->destination, packet->eth.h_dest, &packet->receiver) &&
	       locate(&packet->source, packet->eth.h_source, &packet->sender) &&
	       packet->sender.device != packet->receiver.device;
}
