/*
 * Socket-level load balancing for IPv4: replaces a Service address with a backend's in the system call, so that packets
 * need no NAT. They still pass nftables, and an address that is not in the map is left to its DNAT.
 */

#include "common.h"

#define MAX_BACKENDS 16
#define PROCEED 1

/* In network byte order. The port is 32 bits wide, as in struct bpf_sock_addr. */
struct endpoint {
    __u32 address;
    __u32 port;
};

struct frontend {
    struct endpoint endpoint;
    __u32 protocol;
};

struct backends {
    __u32 count;
    struct endpoint endpoints[MAX_BACKENDS];
};

struct translation {
    __u64 socket;
    struct endpoint backend;
};

struct {
    __uint(type, BPF_MAP_TYPE_HASH);
    __uint(max_entries, 1024);
    __type(key, struct frontend);
    __type(value, struct backends);
} services SEC(".maps");

/* The Service address that a socket must see in place of a backend's. */
struct {
    __uint(type, BPF_MAP_TYPE_LRU_HASH);
    __uint(max_entries, 65536);
    __type(key, struct translation);
    __type(value, struct endpoint);
} originals SEC(".maps");

static __always_inline int to_backend(struct bpf_sock_addr *call)
{
    struct frontend frontend = {{call->user_ip4, call->user_port}, call->protocol};
    struct backends *backends = bpf_map_lookup_elem(&services, &frontend);
    if (!backends || !backends->count) {
        count(PASSED);
        return PROCEED;
    }
    /* Choosing by socket keeps the datagrams of an unconnected socket on one backend. */
    __u64 socket = bpf_get_socket_cookie(call);
    __u64 slot = socket % backends->count;
    if (slot >= MAX_BACKENDS)
        return PROCEED;
    struct translation translation = {socket, backends->endpoints[slot]};
    if (bpf_map_update_elem(&originals, &translation, &frontend.endpoint, BPF_ANY))
        return PROCEED;
    call->user_ip4 = translation.backend.address;
    call->user_port = translation.backend.port;
    count(HANDLED);
    return PROCEED;
}

static __always_inline int to_service(struct bpf_sock_addr *call)
{
    struct translation translation = {bpf_get_socket_cookie(call), {call->user_ip4, call->user_port}};
    struct endpoint *service = bpf_map_lookup_elem(&originals, &translation);
    if (service) {
        call->user_ip4 = service->address;
        call->user_port = service->port;
    }
    return PROCEED;
}

SEC("cgroup/connect4") int connect4(struct bpf_sock_addr *call) { return to_backend(call); }
SEC("cgroup/sendmsg4") int sendmsg4(struct bpf_sock_addr *call) { return to_backend(call); }
SEC("cgroup/recvmsg4") int recvmsg4(struct bpf_sock_addr *call) { return to_service(call); }
SEC("cgroup/getpeername4") int getpeername4(struct bpf_sock_addr *call) { return to_service(call); }
