/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */
/*
 * Keeps a decapsulated packet from overtaking one that waits in the VXLAN device's queue.
 *
 * The NIC's program gives a numbered ticket to each VXLAN packet that it leaves to the kernel, and the VXLAN
 * device's program collects the ticket. While a sender's last ticket is out, its packets follow through the
 * kernel. A ticket is lost if its packet is dropped or merged, which costs one more packet the detour.
 *
 * The ticket travels in skb->tc_index, which survives decapsulation and which no firewall rule reads.
 */
#pragma once

#include "packet.h"

struct tickets {
	__u16 issued, collected;
};

/* The queues are per CPU, like this map. Senders whose MACs end in the same byte share an entry. */
struct {
	__uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
	__uint(max_entries, 256);
	__type(key, __u32);
	__type(value, struct tickets);
} detours SEC(".maps");

static __always_inline struct tickets *tickets_of(const struct ethhdr *eth)
{
	__u32 key = eth->h_source[ETH_ALEN - 1];

	return bpf_map_lookup_elem(&detours, &key);
}

static __always_inline void issue_ticket(struct __sk_buff *skb, struct tickets *tickets)
{
	tickets->issued = tickets->issued == 0xffff ? 1 : tickets->issued + 1; /* 0 means "no ticket" */
	skb->tc_index = tickets->issued;
}

static __always_inline void collect_ticket(struct __sk_buff *skb)
{
	struct tickets *tickets;
	struct ethhdr eth;

	if (!skb->tc_index || !read_header(skb, 0, &eth, sizeof(eth)))
		return;
	tickets = tickets_of(&eth);
	if (tickets)
		tickets->collected = skb->tc_index;
	skb->tc_index = 0;
}
