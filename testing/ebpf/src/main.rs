//! Measures eBPF prototypes against the nftables datapath.

fn main() {}
