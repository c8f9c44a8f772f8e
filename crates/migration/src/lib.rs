//! Reads the pod network that a migration replaces: Weave Net or flannel. No I/O.
//!
//! - [`detect`]: finds the installation and translates its settings, for `kubectl meshwork migrate`
//! - [`iptables`]: selects its firewall rules, for `mesh-cluster`

mod container;
mod error;
mod flannel;
pub mod iptables;
mod source;
mod weave;

use serde_json::Value;

pub use error::{Error, LookupError};
pub use source::{ConfigMaps, Kind, ObjectName, OldNetwork, Setting, detect};

/// The items of a JSON array; none for any other value.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The text of a JSON string; empty for any other value.
#[must_use]
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
