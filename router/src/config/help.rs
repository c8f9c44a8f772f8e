//! The summary, headings and footer of `meshd --help`.
//!
//! The ten options that most people need have no heading, because clap lists such options first.

pub(super) const ABOUT: &str = "Run the Meshwork node daemon: peering, encrypted pod traffic, IPAM and DNS";

pub(super) const NODE: &str = "Node";
pub(super) const PEERING: &str = "Peering";
pub(super) const ENCRYPTION: &str = "Encryption";
pub(super) const DATAPATH: &str = "Encrypted datapath";
pub(super) const IPAM: &str = "IP address management";
pub(super) const DNS: &str = "DNS";
pub(super) const MONITORING: &str = "Logging and metrics";
pub(super) const POD_NETWORK: &str = "Pod network";
pub(super) const SUBNET_ROUTES: &str = "Subnet routes";
pub(super) const SERVICE_PROXY: &str = "Service proxy";
pub(super) const MAINTENANCE: &str = "Maintenance";
pub(super) const BGP: &str = "BGP";
pub(super) const HOST_FIREWALL: &str = "Host firewall";

pub(super) const FOOTER: &str = "\
Configuration:
    Flags override environment variables, which override the --config file.
    A flag with a variable is also a key in the file, for example: ipam-range = \"10.48.0.0/12\"

Examples:
  meshd                                          Start a new mesh
  meshd --peer 192.0.2.1 --secret-file ./secret  Join a mesh
  meshd --config ./meshd.toml --takeover         Replace the running daemon

Exit status:
  0  Normal shutdown
  1  Runtime error
  2  Invalid settings
  3  Missing capability or kernel feature
  4  Another process uses this node's identity";
