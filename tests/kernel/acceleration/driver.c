// SPDX-License-Identifier: BSD-2-Clause OR GPL-2.0-only
/* Shows the tests what a NIC's driver sees of a packet, and imitates what it reports. driver.py loads this. */
#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/pkt_cls.h>

#include <bpf/bpf_core_read.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

#define HEAD_BYTES	128

char LICENSE[] SEC("license") = "Dual BSD/GPL";

/* libbpf finds these fields in the running kernel's structs by name. */
struct sk_buff {
	unsigned char *head;
	__u32 len, data_len, end, priority;
	__u16 mac_header, mac_len, network_header, transport_header, protocol, csum_start, csum_offset;
	__u16 inner_mac_header, inner_network_header, inner_transport_header, inner_protocol;
	__u8 ip_summed:2, csum_level:2, encapsulation:1, encap_hdr_csum:1, remcsum_offload:1;
	__u8 inner_protocol_type:1, ignore_df:1;
} __attribute__((preserve_access_index));

struct skb_shared_info {
	__u16 gso_size, gso_segs;
	__u32 gso_type;
} __attribute__((preserve_access_index));

/* The class Offloads in driver.py has the same fields. */
struct offloads {
	int ip_summed, csum_level, csum_start, csum_offset;
	int encapsulation, encap_hdr_csum, remcsum_offload, ignore_df;
	int protocol, mac_len, network_header, transport_header;
	int inner_protocol_type, inner_protocol, inner_mac_header, inner_network_header, inner_transport_header;
	int gso_size, gso_segs, gso_type;
	int vlan_present, vlan_tci, priority, len, linear_bytes;
	__u8 head[HEAD_BYTES];
};

struct {
	__uint(type, BPF_MAP_TYPE_QUEUE);
	__uint(max_entries, 1 << 14);
	__type(value, struct offloads);
} seen SEC(".maps");

#define BITS(field)	.field = BPF_CORE_READ_BITFIELD_PROBED(skb, field)
#define NUMBER(field)	.field = BPF_CORE_READ(skb, field)
#define OFFSET(field)	.field = BPF_CORE_READ(skb, field) - BPF_CORE_READ(skb, mac_header)
#define SHARED(field)	.field = BPF_CORE_READ(shared, field)

/*
 * Records each packet that is too large for a bare acknowledgement. As a packet socket's filter, this runs last
 * before the driver sends a packet, and before tc when one is received.
 */
SEC("socket")
int record(struct __sk_buff *context)
{
	struct sk_buff *skb = (void *)context;
	struct skb_shared_info *shared = (void *)(BPF_CORE_READ(skb, head) + BPF_CORE_READ(skb, end));
	struct offloads found = {
		BITS(ip_summed), BITS(csum_level), OFFSET(csum_start), NUMBER(csum_offset),
		BITS(encapsulation), BITS(encap_hdr_csum), BITS(remcsum_offload), BITS(ignore_df),
		NUMBER(protocol), NUMBER(mac_len), OFFSET(network_header), OFFSET(transport_header),
		BITS(inner_protocol_type), NUMBER(inner_protocol),
		OFFSET(inner_mac_header), OFFSET(inner_network_header), OFFSET(inner_transport_header),
		SHARED(gso_size), SHARED(gso_segs), SHARED(gso_type),
		NUMBER(priority), NUMBER(len),
		.linear_bytes = BPF_CORE_READ(skb, len) - BPF_CORE_READ(skb, data_len),
		.vlan_present = context->vlan_present,
		.vlan_tci = context->vlan_tci,
	};

	if (found.len > 160 && !bpf_skb_load_bytes(context, 0, found.head, HEAD_BYTES))
		bpf_map_push_elem(&seen, &found, 0);
	return 0;
}

/* Gives a packet the state that its mark asks for. A veth pair passes that state on to the receiver. */
SEC("tc")
int imitate(struct __sk_buff *skb)
{
	__u32 verified_sums = skb->mark & 3;

	if (verified_sums >= 1)
		bpf_csum_level(skb, BPF_CSUM_LEVEL_INC);
	if (verified_sums >= 2)
		bpf_csum_level(skb, BPF_CSUM_LEVEL_INC);
	if (skb->mark & 4 && skb->protocol == bpf_htons(ETH_P_8021Q)) { /* strip the tag */
		__be16 tag;

		if (bpf_skb_load_bytes(skb, ETH_HLEN, &tag, sizeof(tag)) || bpf_skb_vlan_pop(skb) ||
		    bpf_skb_vlan_push(skb, bpf_htons(ETH_P_8021Q), bpf_ntohs(tag)))
			return TC_ACT_SHOT;
	}
	return TC_ACT_OK;
}
