//! Connects the meshes of two hosts, as their administrators would.

use std::fs;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

use super::Host;
use crate::{Error, Result};

impl Host {
    /// Connects this host's mesh to that of `other` with a token.
    ///
    /// # Errors
    /// If a command fails.
    pub fn connect_mesh(&self, other: &Self) -> Result<()> {
        let file = self.directory().join("connection-token");
        fs::write(&file, other.meshctl(&["cluster", "offer"])?).map_err(Error::io("write a connection token"))?;
        self.meshctl(&["cluster", "connect", "--token-file", &file.to_string_lossy()]).map(drop)
    }

    /// What this host's first connected mesh sees in place of one of this mesh's addresses.
    ///
    /// # Errors
    /// If the daemon does not answer.
    pub fn alias_of(&self, address: IpAddr) -> Result<IpAddr> {
        let profile: Value = self.get("/v1/clusters/profile")?;
        let alias = &profile["connections"][0]["terms"]["local"]["ranges"][usize::from(address.is_ipv6())]["seen_as"];
        Ok(match (address, alias.as_str().and_then(|alias| alias.parse().ok())) {
            (IpAddr::V4(address), Some(IpNet::V4(alias))) => (alias.network() | address & alias.hostmask()).into(),
            (IpAddr::V6(address), Some(IpNet::V6(alias))) => (alias.network() | address & alias.hostmask()).into(),
            _ => return Err(Error::Unproven(format!("{} has no connection", self.number()))),
        })
    }
}
