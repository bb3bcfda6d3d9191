/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */
/*
 * Chooses the packets of an accelerated flow that cross the bridge anyway. From those, network policy learns
 * who opened the connection, which it needs if an end is isolated later.
 *
 * The recently sampled flows are in a set-associative cache. An LRU hash map would make a round trip 2 % slower.
 * A flow that is evicted is merely sampled again.
 */
#pragma once

#include "packet.h"

/* The packet priority for which the table meshd_acceleration turns conntrack off. */
#define SAMPLED_PRIORITY	0x3e
/* The interval between samples, in units of 2^30 ns. It is below BRIEF_S in policy/nftables/tracking.py. */
#define SAMPLE_INTERVAL		7

#define SET_BITS	15
#define WAYS		4

/*
 * An entry is one word, so that CPUs need no lock. Its lower bits say when the next sample is due, and the
 * others are the flow's tag.
 */
#define DUE_MASK	0xffffffULL
/* Policy takes only a TCP segment without PSH as the end of a handshake, so those have a tag of their own. */
#define TAG_PUSHED	(DUE_MASK + 1)

struct sample_set {
	__u64 entries[WAYS];
};

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1 << SET_BITS);
	__type(key, __u32);
	__type(value, struct sample_set);
} samples SEC(".maps");

/* Hashes one direction of a flow. An endpoint that is listed anew has a new serial, which makes it a new flow. */
static __always_inline __u64 flow_hash(const struct packet *packet)
{
	const __u64 golden = 0x9e3779b97f4a7c15; /* 2^64 divided by the golden ratio */
	__u64 ends = (__u64)packet->sender.serial << 32 | packet->receiver.serial;
	__u64 ports = (__u64)packet->protocol << 32 | (__u32)packet->source_port << 16 | packet->destination_port;
	__u64 hash = (ends * golden ^ ports) * golden;

	return (hash ^ hash >> 32) * golden;
}

/* Returns whether network policy has to see this packet. With `record`, notes that it will. */
static __always_inline bool needs_sample(const struct packet *packet, bool record)
{
	__u64 hash = flow_hash(packet);
	__u64 tag = hash << SET_BITS & ~(TAG_PUSHED | DUE_MASK);
	__u32 index = hash >> (64 - SET_BITS);
	struct sample_set *set = bpf_map_lookup_elem(&samples, &index);
	bool tcp = packet->protocol == IPPROTO_TCP;

	if (!set)
		return true;
	if (tcp && (packet->tcp.syn || packet->tcp.fin || packet->tcp.rst)) {
		/* Policy needs the next segment too: after a SYN, and after a reset that its receiver ignores. */
#pragma unroll
		for (int i = 0; i < WAYS; i++) {
			if (record && (set->entries[i] & ~(TAG_PUSHED | DUE_MASK)) == tag)
				set->entries[i] = 0;
		}
		return true;
	}
	if (tcp && packet->tcp.psh)
		tag |= TAG_PUSHED;

	__u64 now = bpf_ktime_get_coarse_ns() >> 30, least_left = SAMPLE_INTERVAL;
	__u64 *oldest = &set->entries[0];

#pragma unroll
	for (int i = 0; i < WAYS; i++) {
		__u64 entry = set->entries[i], left = (entry - now) & DUE_MASK;

		if (left > SAMPLE_INTERVAL) /* overdue */
			left = 0;
		if (left && (entry & ~DUE_MASK) == tag)
			return false;
		if (left < least_left) {
			least_left = left;
			oldest = &set->entries[i];
		}
	}
	if (record)
		*oldest = tag | ((now + SAMPLE_INTERVAL) & DUE_MASK);
	return true;
}
