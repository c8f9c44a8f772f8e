//! The datapaths being compared: Meshwork, other tunnels and the kernel.

/// A datapath, in table order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Datapath {
    Meshwork,
    /// Tailscale's fork of wireguard-go, the fastest other tunnel.
    Tailscale,
    WireguardGo,
    Boringtun,
    Nebula,
    Tinc,
    MeshworkVxlan,
    Vxlan,
    Routing,
}

impl Datapath {
    pub(super) const ALL: [Self; 9] = [
        Self::Meshwork,
        Self::Tailscale,
        Self::WireguardGo,
        Self::Boringtun,
        Self::Nebula,
        Self::Tinc,
        Self::MeshworkVxlan,
        Self::Vxlan,
        Self::Routing,
    ];

    /// The other userspace encrypted tunnels.
    pub(super) const BASELINES: [Self; 5] =
        [Self::Tailscale, Self::WireguardGo, Self::Boringtun, Self::Nebula, Self::Tinc];

    pub(super) const fn shown(self) -> &'static str {
        match self {
            Self::Meshwork => "Meshwork, encrypted",
            Self::Tailscale => "Tailscale's fork",
            Self::WireguardGo => "upstream wireguard-go",
            Self::Boringtun => "boringtun",
            Self::Nebula => "nebula",
            Self::Tinc => "tinc",
            Self::MeshworkVxlan => "Meshwork, VXLAN",
            Self::Vxlan => "static VXLAN",
            Self::Routing => "plain routing",
        }
    }

    /// Returns whether this is one of Meshwork's datapaths.
    pub(super) const fn is_ours(self) -> bool {
        matches!(self, Self::Meshwork | Self::MeshworkVxlan)
    }
}
