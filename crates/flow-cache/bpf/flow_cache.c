/*
 * Forwards the packets of busy connections past routing and netfilter. See docs/design/ebpf.md.
 *
 * The programs decide nothing. A packet that takes the routed path gets a ticket at ingress. If it reaches an egress hook
 * with the expected headers, its flow gets a permit, and the ingress hook repeats that result until the permit expires.
 *
 * Run scripts/build-bpf after a change. src/layout.rs mirrors the parts that the daemon reads and writes.
 */

#include <stdbool.h>
#include <stddef.h>

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/in.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>

#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

char LICENSE[] SEC("license") = "Apache-2.0";

/* Without CAP_PERFMON, older verifiers reject an index that varies. gcc only lints this file. */
#ifdef __clang__
#define UNROLL _Pragma("clang loop unroll(full)")
#else
#define UNROLL
#endif

/* Keeps the compiler from holding on to the addresses of fields. It would spill them, at the cost of a speculation barrier each. */
#define FORGET(pointer) asm volatile("" : "+r"(pointer))

#define MILLISECOND 1000000ULL
/* Bounds how long a flow outlives a change of policy, firewall or routes. */
#define PERMIT_NS (10 * MILLISECOND)
/* Packets that are closer together probably belong to one burst, whose earlier packets may still be in the backlog. */
#define BURST_GAP_NS 3000

/* A flow is busy after about 64 packets within the window, unless it is too brief to repay the daemon's work. */
#define SAMPLE_ONE_IN 8
#define BUSY_SAMPLES 8
#define BUSY_MIN_AGE_NS (10 * MILLISECOND)
#define BUSY_WINDOW_NS (250 * MILLISECOND)
#define CANDIDATE_BITS 12

/* The packets of one receive batch pass ingress together, before any of them is routed. */
#define TICKETS 64

#define FRAGMENT_BITS 0x3fff
#define ECN_BITS 0x03
#define TCP_FIN_SYN_RST 0x07
#define TCP_ACK 0x10
#define TCP_CHECKSUM 16
#define UDP_CHECKSUM 6
#define UDP_HEADER 8

/* Properties of an interface. */
#define LINK_DIRECT 1 /* a pod's veth with nothing on its transmit path */
#define LINK_UPLINK 2

/* An IPv4 address is in the first word. */
struct tuple {
    __be32 source[4];
    __be32 destination[4];
    __be32 ports;
    __u16 protocol;
    __u16 is_ipv6;
} __attribute__((aligned(8)));

/* What the firewall's verdict may depend on, besides the tuple. */
struct origin {
    __u32 ifindex;
    __u32 mark;
    __u16 mac[3];
    __u8 dscp;
    __u8 ttl;
} __attribute__((aligned(8)));

/* One direction of a connection. Its key is the tuple before NAT. */
struct flow {
    struct tuple translated;
    __u64 bytes;
    __u8 is_closed;
    __u8 is_internal; /* both ends are in the mesh */

    __u8 sequence_era;
    __u8 has_nat;
    __u32 checksum_delta;
    __u64 permitted_at;
    __u64 queued_at;
    struct origin origin;
    __u32 revision;
    __u32 max_length; /* known to fit the route's MTU */
    __u32 ifindex;
    __u32 mark;
    __u32 priority;
    __u16 macs[6];
    __u32 input_flags;
    __u32 output_flags;
};
_Static_assert(sizeof(struct flow) == 128 && offsetof(struct flow, is_closed) == 48, "update src/layout.rs");

struct ticket {
    struct tuple key;
    struct origin origin;
    __u64 issued_at;
    __u32 revision;
    __u32 number;
};

struct candidate {
    __u64 since;
    __u32 hash;
    __u32 samples;
};

/* The daemon writes this, the only global variable. Reading it is cheaper than a map lookup. */
volatile struct {
    __u32 revision; /* incremented to revoke all permits */
    __u32 connections;
} control;

struct totals {
    __u64 packets;
    __u64 native_sent_bytes;
    __u64 native_received_bytes;
};

#define MAP(name, kind, flags, entries, key_type, value_type) \
    struct {                                                  \
        __uint(type, kind);                                   \
        __uint(map_flags, flags);                             \
        __uint(max_entries, entries);                         \
        __type(key, key_type);                                \
        __type(value, value_type);                            \
    } name SEC(".maps")

/* The loader sets the sizes of the hash maps. */
MAP(mw_flows, BPF_MAP_TYPE_HASH, BPF_F_NO_PREALLOC, 1, struct tuple, struct flow);
MAP(mw_links, BPF_MAP_TYPE_HASH, 0, 1, __u32, __u32);
MAP(mw_candidates, BPF_MAP_TYPE_ARRAY, 0, 1 << CANDIDATE_BITS, __u32, struct candidate);
MAP(mw_tickets, BPF_MAP_TYPE_PERCPU_ARRAY, 0, TICKETS, __u32, struct ticket);
MAP(mw_totals, BPF_MAP_TYPE_PERCPU_ARRAY, 0, 1, __u32, struct totals);

/* Tuples of connections that need the daemon's attention. The size suits 64 KiB pages. */
struct {
    __uint(type, BPF_MAP_TYPE_RINGBUF);
    __uint(max_entries, 1 << 16);
} mw_reports SEC(".maps");

/* The start of a TCP header. UDP has only the ports. */
struct transport {
    __be32 ports, sequence, acknowledgement;
    __u8 data_offset, flags;
    __be16 window;
};

/* A program's working memory. The fields from `macs` on are laid out as in a frame. */
struct packet {
    struct tuple tuple;
    struct origin origin;
    __u64 now;
    __u32 revision;
    __u32 index;
    __u16 padding;
    __u16 macs[6];
    __be16 ethertype;
    union {
        struct {
            struct iphdr ip;
            struct transport transport;
        } v4;
        struct {
            struct ipv6hdr ip;
            struct transport transport;
        } v6;
    };
};

/* Without CAP_PERFMON, the verifier would follow each first write to the stack with a speculation barrier. */
MAP(mw_scratch, BPF_MAP_TYPE_PERCPU_ARRAY, 0, 1, __u32, struct packet);

/* Each combination is compiled separately, so that all offsets are constant. */
struct format {
    __u32 link_header;
    bool is_ipv6;
};

static __always_inline __u32 ip_header(struct format format)
{
    return format.is_ipv6 ? sizeof(struct ipv6hdr) : sizeof(struct iphdr);
}

static __always_inline struct transport *transport(struct packet *packet, struct format format)
{
    return format.is_ipv6 ? &packet->v6.transport : &packet->v4.transport;
}

static __always_inline void *element(void *map, struct packet *packet, __u32 index)
{
    packet->index = index;
    return bpf_map_lookup_elem(map, &packet->index);
}

static __always_inline bool equal(const void *left, const void *right, __u32 size)
{
    __u64 difference = 0;
    UNROLL
    for (__u32 word = 0; word < size / sizeof(__u64); word++)
        difference |= ((const __u64 *)left)[word] ^ ((const __u64 *)right)[word];
    return !difference;
}

/* The reverse of a translated tuple is the key of the opposite direction. */
static __always_inline void reverse(struct tuple *tuple)
{
    UNROLL
    for (int word = 0; word < 4; word++) {
        __be32 source = tuple->source[word];
        tuple->source[word] = tuple->destination[word];
        tuple->destination[word] = source;
    }
    tuple->ports = tuple->ports << 16 | tuple->ports >> 16;
}

static __always_inline struct packet *scratch(void)
{
    __u32 first = 0;
    return bpf_map_lookup_elem(&mw_scratch, &first);
}

/*
 * Reads the headers of an unfragmented TCP or UDP packet without IP options. It does not return a pointer or NULL, because
 * older verifiers reject a program that would dereference NULL after a mispredicted branch.
 */
static __always_inline bool parse(struct __sk_buff *skb, struct format format, struct packet *packet)
{
    if (skb->vlan_present)
        return false;
    void *start = (char *)&packet->v4 - format.link_header;
    __u32 before = format.link_header + ip_header(format);
    if (bpf_skb_load_bytes(skb, 0, start, before + sizeof(struct transport)) &&
        bpf_skb_load_bytes(skb, 0, start, before + UDP_HEADER))
        return false;

    struct tuple *tuple = &packet->tuple;
    *tuple = (struct tuple){0};
    packet->origin = (struct origin){0};
    if (format.is_ipv6) {
        struct ipv6hdr *ip = &packet->v6.ip;
        if (ip->version != 6)
            return false;
        __builtin_memcpy(tuple->source, &ip->saddr, sizeof(ip->saddr));
        __builtin_memcpy(tuple->destination, &ip->daddr, sizeof(ip->daddr));
        tuple->protocol = ip->nexthdr;
        packet->origin.dscp = (ip->priority << 4 | ip->flow_lbl[0] >> 4) & ~ECN_BITS;
        packet->origin.ttl = ip->hop_limit;
    } else {
        struct iphdr *ip = &packet->v4.ip;
        if (ip->version != 4 || ip->ihl != 5 || ip->frag_off & bpf_htons(FRAGMENT_BITS))
            return false;
        tuple->source[0] = ip->saddr;
        tuple->destination[0] = ip->daddr;
        tuple->protocol = ip->protocol;
        packet->origin.dscp = ip->tos & ~ECN_BITS;
        packet->origin.ttl = ip->ttl;
    }
    tuple->is_ipv6 = format.is_ipv6;
    tuple->ports = transport(packet, format)->ports;
    return tuple->protocol == IPPROTO_TCP || tuple->protocol == IPPROTO_UDP;
}

/* The length that must fit the MTU. */
static __always_inline __u32 segment_length(struct __sk_buff *skb, struct format format, struct packet *packet)
{
    __u32 header = packet->tuple.protocol == IPPROTO_TCP ? (transport(packet, format)->data_offset >> 4) * 4 : UDP_HEADER;
    return skb->gso_size ? ip_header(format) + header + skb->gso_size : skb->len - format.link_header;
}

static __always_inline bool report(struct tuple *key)
{
    return !bpf_ringbuf_output(&mw_reports, key, sizeof(*key), 0);
}

/* Returns whether conntrack can do without this packet. `key` is that of `flow`. */
static __always_inline bool follow(struct format format, struct packet *packet, struct tuple *key, struct flow *flow)
{
    const struct transport *tcp = transport(packet, format);
    if (key->protocol != IPPROTO_TCP)
        return true;
    if (tcp->flags & TCP_FIN_SYN_RST) {
        /* Conntrack must also see the acknowledgements that follow. */
        flow->is_closed = true;
        packet->tuple = flow->translated;
        reverse(&packet->tuple);
        struct flow *opposite = bpf_map_lookup_elem(&mw_flows, &packet->tuple);
        if (opposite)
            opposite->is_closed = true;
        return false;
    }
    /* Conntrack would reject a reset once its last acknowledgement is 2 GiB behind, so the daemon hears of every 512 MiB. */
    __u8 era = bpf_ntohl(tcp->sequence) >> 29 << 3 | bpf_ntohl(tcp->acknowledgement) >> 29;
    if (era != flow->sequence_era && report(key))
        flow->sequence_era = era;
    /* Conntrack shortens the timeout until it sees a closed window open again. */
    return tcp->flags & TCP_ACK && tcp->window;
}

/* Applies NAT, decrements the TTL and addresses the frame. Returns zero on success. */
static __always_inline long rewrite(struct __sk_buff *skb, struct format format, struct packet *packet, struct flow *flow)
{
    if (!format.link_header && bpf_skb_change_head(skb, ETH_HLEN, 0))
        return -1;
    __builtin_memcpy(packet->macs, flow->macs, sizeof(flow->macs));
    packet->ethertype = bpf_htons(format.is_ipv6 ? ETH_P_IPV6 : ETH_P_IP);
    const struct tuple *translated = &flow->translated;
    long failed;
    if (format.is_ipv6) {
        struct ipv6hdr *ip = &packet->v6.ip;
        __builtin_memcpy(&ip->saddr, translated->source, sizeof(ip->saddr));
        __builtin_memcpy(&ip->daddr, translated->destination, sizeof(ip->daddr));
        ip->hop_limit--;
        /* No header checksum offsets these changes in the sum that a NIC has taken over the whole packet. */
        failed = bpf_skb_store_bytes(skb, 0, packet->macs, ETH_HLEN, 0) ||
                 bpf_skb_store_bytes(skb, ETH_HLEN, ip, sizeof(*ip), BPF_F_RECOMPUTE_CSUM);
    } else {
        struct iphdr *ip = &packet->v4.ip;
        ip->saddr = translated->source[0];
        ip->daddr = translated->destination[0];
        ip->ttl--;
        /* The incremental update of RFC 1624, which leaves a wrong checksum wrong. */
        __u32 delta = flow->checksum_delta;
        __u32 sum = (__u16)~ip->check + (__u16)~bpf_htons(0x0100) + (delta & 0xffff) + (delta >> 16);
        sum = (sum & 0xffff) + (sum >> 16);
        ip->check = ~(sum + (sum >> 16));
        failed = bpf_skb_store_bytes(skb, 0, packet->macs, ETH_HLEN + sizeof(*ip), 0);
    }
    if (failed || !flow->has_nat)
        return failed;

    FORGET(packet);
    FORGET(flow);
    bool is_tcp = packet->tuple.protocol == IPPROTO_TCP;
    __u32 ports = ETH_HLEN + ip_header(format), checksum = ports + (is_tcp ? TCP_CHECKSUM : UDP_CHECKSUM);
    __u64 flags = is_tcp ? 0 : BPF_F_MARK_MANGLED_0;
    return bpf_l4_csum_replace(skb, checksum, 0, flow->checksum_delta, flags | BPF_F_PSEUDO_HDR) ||
           bpf_l4_csum_replace(skb, checksum, packet->tuple.ports, translated->ports, flags | sizeof(__be32)) ||
           bpf_skb_store_bytes(skb, ports, &translated->ports, sizeof(__be32), 0);
}

static __always_inline void count(struct packet *packet, struct flow *flow, __u32 length)
{
    __sync_fetch_and_add(&flow->bytes, length);
    struct totals *totals = element(&mw_totals, packet, 0);
    if (!totals)
        return;
    totals->packets++;
    if (flow->is_internal && flow->output_flags & LINK_UPLINK)
        totals->native_sent_bytes += length;
    if (flow->is_internal && flow->input_flags & LINK_UPLINK)
        totals->native_received_bytes += length;
}

static __always_inline void issue_ticket(struct __sk_buff *skb, struct packet *packet)
{
    __u16 number = bpf_get_prandom_u32() | TICKETS;
    struct ticket *ticket = element(&mw_tickets, packet, number % TICKETS);
    if (!ticket)
        return;
    ticket->key = packet->tuple;
    ticket->origin = packet->origin;
    ticket->issued_at = packet->now;
    ticket->revision = packet->revision;
    ticket->number = skb->tc_index = number;
}

static __always_inline int ingress(struct __sk_buff *skb, struct format format)
{
    if (!control.connections)
        return TC_ACT_UNSPEC;
    struct packet *packet = scratch();
    if (!packet || !parse(skb, format, packet) || skb->pkt_type != PACKET_HOST)
        return TC_ACT_UNSPEC;
    FORGET(packet);
    struct flow *flow = bpf_map_lookup_elem(&mw_flows, &packet->tuple);
    if (!flow || flow->is_closed)
        return TC_ACT_UNSPEC;
    skb->tc_index = 0;
    packet->origin.ifindex = skb->ifindex;
    packet->origin.mark = skb->mark;
    if (format.link_header)
        __builtin_memcpy(packet->origin.mac, &packet->macs[3], ETH_ALEN);
    packet->now = bpf_ktime_get_ns();
    packet->revision = control.revision;
    /* This may be a forgery, which must not affect the flow. */
    if (!equal(&flow->origin, &packet->origin, sizeof(struct origin))) {
        issue_ticket(skb, packet);
        return TC_ACT_UNSPEC;
    }

    FORGET(packet);
    FORGET(flow);
    if (!follow(format, packet, &packet->tuple, flow))
        goto routed;
    if (skb->len - format.link_header !=
        (format.is_ipv6 ? bpf_ntohs(packet->v6.ip.payload_len) + ip_header(format) : bpf_ntohs(packet->v4.ip.tot_len)))
        goto routed;
    if (packet->now - flow->permitted_at > PERMIT_NS || flow->revision != packet->revision ||
        segment_length(skb, format, packet) > flow->max_length) {
        issue_ticket(skb, packet);
        goto routed;
    }

    FORGET(packet);
    FORGET(flow);
    if (rewrite(skb, format, packet, flow))
        return TC_ACT_SHOT;
    FORGET(packet);
    FORGET(flow);
    count(packet, flow, skb->len - ETH_HLEN);
    /* Entering the pod directly can overtake a routed packet. TCP copes with the rare case that the gap does not prevent. */
    if (flow->output_flags & LINK_DIRECT && packet->tuple.protocol == IPPROTO_TCP &&
        packet->now - flow->queued_at > BURST_GAP_NS) {
        skb->mark = 0;
        return bpf_redirect_peer(flow->ifindex, 0);
    }
    flow->queued_at = packet->now;
    skb->mark = flow->mark;
    skb->priority = flow->priority;
    return bpf_redirect(flow->ifindex, 0);

routed:
    /* Later packets must not overtake this one. */
    flow->permitted_at = 0;
    return TC_ACT_UNSPEC;
}

static __always_inline __u32 link_flags(struct packet *packet, __u32 ifindex)
{
    const __u32 *flags = element(&mw_links, packet, ifindex);
    return flags ? *flags : 0;
}

/* Issues a permit if the routed path did nothing to the packet that `rewrite` would not do. */
static __always_inline void redeem_ticket(struct __sk_buff *skb, struct format format, struct packet *packet)
{
    struct ticket *ticket = element(&mw_tickets, packet, skb->tc_index % TICKETS);
    if (!ticket || ticket->number != skb->tc_index || ticket->origin.ifindex != skb->ingress_ifindex)
        return;
    ticket->number = skb->tc_index = 0;
    struct flow *flow = bpf_map_lookup_elem(&mw_flows, &ticket->key);
    if (!flow || !equal(&flow->translated, &packet->tuple, sizeof(struct tuple)) ||
        !follow(format, packet, &ticket->key, flow) ||
        packet->origin.dscp != ticket->origin.dscp || packet->origin.ttl + 1 != ticket->origin.ttl)
        return;

    const __u32 addresses = offsetof(struct tuple, ports);
    flow->has_nat = !equal(&ticket->key, &packet->tuple, sizeof(struct tuple));
    flow->checksum_delta = bpf_csum_diff(ticket->key.source, addresses, packet->tuple.source, addresses, 0);
    flow->origin = ticket->origin;
    flow->revision = ticket->revision;
    flow->max_length = segment_length(skb, format, packet);
    flow->mark = skb->mark;
    flow->priority = skb->priority;
    flow->input_flags = link_flags(packet, skb->ingress_ifindex);
    flow->output_flags = link_flags(packet, skb->ifindex);
    flow->ifindex = skb->ifindex;
    __builtin_memcpy(flow->macs, packet->macs, sizeof(flow->macs));
    flow->queued_at = bpf_ktime_get_ns();
    flow->permitted_at = ticket->issued_at;
}

/* Reports a busy connection that is not cached, at most once per window and direction. */
static __always_inline void sample(struct packet *packet)
{
    struct tuple *key = &packet->tuple;
    reverse(key);
    const struct flow *flow = bpf_map_lookup_elem(&mw_flows, key);
    if (flow && !flow->is_closed)
        return;
    __u64 mixed = 0;
    UNROLL
    for (__u32 word = 0; word < sizeof(*key) / sizeof(__u64); word++)
        mixed = (mixed ^ mixed >> 32 ^ ((const __u64 *)key)[word]) * 0x9e3779b97f4a7c15;
    __u32 hash = mixed >> 32;
    struct candidate *candidate = element(&mw_candidates, packet, hash >> (32 - CANDIDATE_BITS));
    if (!candidate)
        return;
    /* A flow keeps its slot for a whole window, so that two busy flows cannot evict each other for ever. */
    __u64 now = bpf_ktime_get_ns(), age = now - candidate->since;
    if (age > BUSY_WINDOW_NS)
        *candidate = (struct candidate){now, hash, 1};
    else if (candidate->hash == hash && ++candidate->samples >= BUSY_SAMPLES && age >= BUSY_MIN_AGE_NS && report(key))
        candidate->hash = ~hash;
}

static __always_inline int egress(struct __sk_buff *skb, struct format format)
{
    /* The host's own packets have no input interface. */
    if (!skb->ingress_ifindex || (!skb->tc_index && bpf_get_prandom_u32() % SAMPLE_ONE_IN))
        return TC_ACT_UNSPEC;
    struct packet *packet = scratch();
    if (!packet || !parse(skb, format, packet))
        return TC_ACT_UNSPEC;
    FORGET(packet);
    if (skb->tc_index)
        redeem_ticket(skb, format, packet);
    else if (packet->tuple.protocol != IPPROTO_TCP || !(transport(packet, format)->flags & TCP_FIN_SYN_RST))
        sample(packet);
    return TC_ACT_UNSPEC;
}

#define PROGRAM(name, hook, link_header)                           \
    SEC("classifier") int name(struct __sk_buff *skb)              \
    {                                                              \
        if (skb->protocol == bpf_htons(ETH_P_IP))                  \
            return hook(skb, (struct format){link_header, false}); \
        if (skb->protocol == bpf_htons(ETH_P_IPV6))                \
            return hook(skb, (struct format){link_header, true});  \
        return TC_ACT_UNSPEC;                                      \
    }

PROGRAM(mw_from_ether, ingress, ETH_HLEN)
PROGRAM(mw_to_ether, egress, ETH_HLEN)
PROGRAM(mw_from_tun, ingress, 0)
PROGRAM(mw_to_tun, egress, 0)
