//! The numbers of our routing tables.

/// Routes to the host addresses of all peers that take part.
pub(super) const REPLY_TABLE: u32 = 6783;
/// Routes to those that are subject to node encryption.
pub(super) const ENCRYPTION_TABLE: u32 = 6784;
/// Routes to the accepted subnet ranges.
pub(super) const ACCEPTED_TABLE: u32 = 6785;
/// Routes that lead an advertised network's packets to remote pods through the tunnel instead of VXLAN.
pub(super) const RETURN_TABLE: u32 = 6786;
/// Each table can hold routes to all peers. Local prefixes that would need a further one are not routed natively.
pub(super) const NATIVE_TABLES: [u32; 4] = [6787, 6788, 6789, 6790];
