/* SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only */
/*
 * Records who opened each TCP connection, so that a short one needs no samples (samples.h).
 *
 * A connection has an entry for each local end from its SYN on. If it lasts, the daemon moves the entry to the
 * policy's nftables sets (../young.py, which repeats these layouts). A segment without an entry is left to the
 * samples, and so is a whole connection that starts while the map is full.
 *
 * The steps are those of the rules in policy/nftables/tracking.py.
 */
#pragma once

#include "packet.h"

#define YOUNG_MAX	(1 << 14)
#define ENDED_MAX	(1 << 17)	/* more than ENTRIES_MAX in flows/tracked.py */

enum side { PEER, OWN };
enum stage { ASKED, ANSWERED, OPEN, RESET };
enum fin { NO_FIN, FIRST_FIN, SECOND_FIN };

/* A local endpoint's end of a connection. */
struct end {
	__u32 device;
	__u32 version;
	__be32 peer[4];
	__be16 own_port, peer_port;
};

/* Each side writes bytes of its own, because the two directions may run on different CPUs. */
struct life {
	__u32 changed_at;	/* in ticks */
	__u8 stage;
	__u8 opener;		/* a side */
	__u8 syn[2];		/* by side: its SYN awaits an answer */
	__u8 fin[2];		/* by side */
	__u16 unused;
};

struct {
	__uint(type, BPF_MAP_TYPE_HASH);
	__uint(max_entries, YOUNG_MAX);
	__type(key, struct end);
	__type(value, struct life);
} young SEC(".maps");

struct ending {
	struct end end;
	__u32 at;	/* in ticks; the lowest bit is the opener's side */
};

/* A ring of the latest connections that have ended. Only `meshctl flows` reads it. */
struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, ENDED_MAX);
	__uint(map_flags, BPF_F_MMAPABLE);
	__type(key, __u32);
	__type(value, struct ending);
} ended SEC(".maps");

struct {
	__uint(type, BPF_MAP_TYPE_ARRAY);
	__uint(max_entries, 1);
	__type(key, __u32);
	__type(value, __u32);
} next_ended SEC(".maps");

/* Returns the time in units of 2^20 ns. */
static __always_inline __u32 ticks(void)
{
	return bpf_ktime_get_coarse_ns() >> 20;
}

static __always_inline void log_ending(const struct end *end, const struct life *life)
{
	__u32 index = 0;
	__u32 *next = bpf_map_lookup_elem(&next_ended, &index);
	struct ending *ending;

	if (!next)
		return;
	index = __sync_fetch_and_add(next, 1) % ENDED_MAX;
	ending = bpf_map_lookup_elem(&ended, &index);
	if (ending)
		*ending = (struct ending){ *end, (life->changed_at & ~1) | life->opener };
}

/* Follows a SYN without ACK. Returns whether the connection has an entry. */
static __always_inline bool follow_syn(const struct end *end, struct life *life, enum side side, bool may_add)
{
	if (!life) {
		struct life first = { .changed_at = ticks(), .stage = ASKED, .opener = side };

		first.syn[side] = true;
		return may_add && !bpf_map_update_elem(&young, end, &first, BPF_NOEXIST);
	}
	life->syn[side] = true; /* only an answer proves that an earlier connection has ended */
	if (life->stage == ASKED)
		life->changed_at = ticks();
	return true;
}

/* Follows a segment that `side` has sent. Returns false if the policy's rules may need it. May be repeated. */
static __always_inline bool follow_end(const struct end *end, enum side side, const struct tcphdr *tcp,
				       bool may_add)
{
	struct life *life = bpf_map_lookup_elem(&young, end);

	if (tcp->syn && !tcp->ack)
		return follow_syn(end, life, side, may_add);
	if (!life)
		return false;
	if (tcp->syn) {
		if (life->syn[!side]) {
			if (life->stage == RESET)
				log_ending(end, life);
			*life = (struct life){ .changed_at = ticks(), .stage = ANSWERED, .opener = !side };
		}
		return life->stage != ASKED;
	}
	if (life->stage == ASKED) /* the segment may belong to an earlier connection, which the rules know */
		return false;
	if (tcp->rst) {
		life->stage = RESET; /* the entry stays, because the receiver may ignore the reset */
		life->changed_at = ticks();
		return true;
	}
	if (life->stage != OPEN && life->opener == side)
		life->stage = OPEN;
	if (tcp->fin && !life->fin[side]) {
		life->fin[side] = life->fin[!side] ? SECOND_FIN : FIRST_FIN;
		life->changed_at = ticks();
	} else if (!tcp->fin && life->fin[side] && life->fin[!side] == SECOND_FIN) { /* the last ACK */
		log_ending(end, life);
		bpf_map_delete_elem(&young, end);
	}
	return true;
}

/* Follows a segment. Returns whether all local ends of its connection are recorded here. */
static __always_inline bool follow_young(const struct packet *packet, bool may_add)
{
	struct end end = { .version = packet->source.version };
	bool recorded = true;

	if (!packet->sender.remote) {
		end.device = packet->sender.device;
		end.own_port = packet->source_port;
		end.peer_port = packet->destination_port;
		__builtin_memcpy(end.peer, packet->destination.ip, sizeof(end.peer));
		recorded = follow_end(&end, OWN, &packet->tcp, may_add);
	}
	if (!packet->receiver.remote) {
		end.device = packet->receiver.device;
		end.own_port = packet->destination_port;
		end.peer_port = packet->source_port;
		__builtin_memcpy(end.peer, packet->source.ip, sizeof(end.peer));
		recorded &= follow_end(&end, PEER, &packet->tcp, may_add);
	}
	return recorded;
}
