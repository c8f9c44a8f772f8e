/* Declarations that both prototypes use. */

#include <linux/bpf.h>
#include <linux/in.h>

#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

char LICENSE[] SEC("license") = "Apache-2.0";

/* Lets the benchmark show that a program handled the traffic it measured. */
enum outcome { HANDLED, PASSED, OUTCOMES };

struct {
    __uint(type, BPF_MAP_TYPE_PERCPU_ARRAY);
    __uint(max_entries, OUTCOMES);
    __type(key, __u32);
    __type(value, __u64);
} outcomes SEC(".maps");

static __always_inline void count(__u32 outcome)
{
    __u64 *counter = bpf_map_lookup_elem(&outcomes, &outcome);
    if (counter)
        *counter += 1;
}
