//! Traffic generators and packet capture.

pub(crate) mod capture;
pub(crate) mod iperf;
pub mod native;
pub mod pcap;
pub(crate) mod ping;
pub mod sequenced;
pub(crate) mod stream;
pub mod switching;
