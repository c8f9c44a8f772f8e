/*
 * Forwards IPv4 TCP and UDP packets past the host's routing and nftables, with bpf_redirect_peer towards a pod.
 *
 * The programs decide nothing themselves. The egress hook caches the result of a packet that took the routed path, and the
 * ingress hook repeats it for the same flow until the entry expires. Every other packet takes the routed path.
 */

#include "common.h"

#include <linux/if_ether.h>
#include <linux/ip.h>
#include <linux/pkt_cls.h>

/* Bounds how long a flow outlives a change of policy or routes. */
#define LIFETIME_NS (10 * 1000 * 1000)

/* nftables sets it on accepted packets of established connections without NAT. Same value as in programs.rs. */
#define CACHEABLE_MARK 0x2000u

#define FRAGMENT_BITS 0x3fff
#define TCP_FIN_SYN_RST 0x07

/* Zero selects the unsafe upper bound, which redirects by destination address alone, for ever. */
const volatile __u32 checked = 1;

struct flow {
    __u32 ifindex; /* where it enters the host, which validates the source */
    __u32 source;
    __u32 destination;
    __u32 ports;
    __u32 protocol;
};

struct next_hop {
    __u64 expires;
    __u32 ifindex;
    __u32 max_length; /* known to fit the route's MTU */
    __u8 macs[2 * ETH_ALEN];
    __u32 is_pod;
};

struct {
    __uint(type, BPF_MAP_TYPE_LRU_HASH);
    __uint(max_entries, 65536);
    __type(key, struct flow);
    __type(value, struct next_hop);
} flows SEC(".maps");

struct packet {
    struct flow flow;
    struct iphdr ip;
    __u32 length; /* of one segment */
};

/* Returns whether the packet is eligible. Conntrack must see those that open or close a connection. */
static __always_inline int parse(struct __sk_buff *skb, __u32 offset, __u32 ifindex, struct packet *packet)
{
    struct iphdr *ip = &packet->ip;
    if (skb->protocol != bpf_htons(ETH_P_IP) || bpf_skb_load_bytes(skb, offset, ip, sizeof(*ip)))
        return 0;
    if (ip->ihl != 5 || ip->ttl <= 1 || ip->frag_off & bpf_htons(FRAGMENT_BITS))
        return 0;
    if (ip->protocol != IPPROTO_TCP && ip->protocol != IPPROTO_UDP)
        return 0;
    packet->flow = (struct flow){.destination = ip->daddr};
    packet->length = 0;
    if (!checked)
        return 1;

    struct {
        __u32 ports, sequence, acknowledgement;
        __u8 data_offset, flags;
    } transport = {0};
    __u32 header = 8;
    if (ip->protocol == IPPROTO_TCP) {
        if (bpf_skb_load_bytes(skb, offset + sizeof(*ip), &transport, sizeof(transport)))
            return 0;
        if (transport.flags & TCP_FIN_SYN_RST)
            return 0;
        header = (transport.data_offset >> 4) * 4;
    } else if (bpf_skb_load_bytes(skb, offset + sizeof(*ip), &transport, 8)) {
        return 0;
    }
    packet->flow = (struct flow){ifindex, ip->saddr, ip->daddr, transport.ports, ip->protocol};
    packet->length = skb->gso_size ? sizeof(*ip) + header + skb->gso_size : skb->len - offset;
    return 1;
}

static __always_inline int learn(struct __sk_buff *skb, __u32 offset, __u32 is_pod)
{
    struct packet packet;
    if (checked && !(skb->mark & CACHEABLE_MARK))
        return TC_ACT_UNSPEC;
    skb->mark &= ~CACHEABLE_MARK;
    if (!parse(skb, offset, skb->ingress_ifindex, &packet) || (!checked && bpf_map_lookup_elem(&flows, &packet.flow)))
        return TC_ACT_UNSPEC;
    struct next_hop hop = {bpf_ktime_get_ns() + LIFETIME_NS, skb->ifindex, packet.length, {0}, is_pod};
    if (!offset || !bpf_skb_load_bytes(skb, 0, hop.macs, sizeof(hop.macs)))
        bpf_map_update_elem(&flows, &packet.flow, &hop, BPF_ANY);
    return TC_ACT_UNSPEC;
}

static __always_inline int forward(struct __sk_buff *skb, __u32 offset)
{
    struct packet packet;
    struct next_hop *hop = parse(skb, offset, skb->ifindex, &packet) ? bpf_map_lookup_elem(&flows, &packet.flow) : 0;
    if (!hop || (checked && (packet.length > hop->max_length || bpf_ktime_get_ns() > hop->expires))) {
        count(PASSED);
        return TC_ACT_UNSPEC;
    }

    /* Decrements the TTL and updates the checksum incrementally (RFC 1624). */
    __u32 checksum = packet.ip.check + bpf_htons(0x0100);
    packet.ip.check = checksum + (checksum >= 0xffff);
    packet.ip.ttl--;
    struct ethhdr ethernet = {.h_proto = bpf_htons(ETH_P_IP)};
    __builtin_memcpy(&ethernet, hop->macs, sizeof(hop->macs));
    if ((!offset && bpf_skb_change_head(skb, ETH_HLEN, 0)) || bpf_skb_store_bytes(skb, 0, &ethernet, ETH_HLEN, 0) ||
        bpf_skb_store_bytes(skb, ETH_HLEN, &packet.ip, sizeof(packet.ip), 0))
        return TC_ACT_SHOT;
    count(HANDLED);
    return hop->is_pod ? bpf_redirect_peer(hop->ifindex, 0) : bpf_redirect(hop->ifindex, 0);
}

/* Packets on the TUN device have no Ethernet header. */
SEC("classifier") int from_ethernet(struct __sk_buff *skb) { return forward(skb, ETH_HLEN); }
SEC("classifier") int from_tun(struct __sk_buff *skb) { return forward(skb, 0); }
SEC("classifier") int to_pod(struct __sk_buff *skb) { return learn(skb, ETH_HLEN, 1); }
SEC("classifier") int to_vxlan(struct __sk_buff *skb) { return learn(skb, ETH_HLEN, 0); }
SEC("classifier") int to_tun(struct __sk_buff *skb) { return learn(skb, 0, 0); }
