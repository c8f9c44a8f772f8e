//! Entry points for fuzzing the plugin with untrusted input.

use crate::config::Config;
use crate::environment::{self, Lookup};
use crate::error::CniError;
use crate::result::CniResult;
use crate::{annotations, maintenance, pod_options};

/// Parses an invocation without executing it. Errors are formatted as the plugin prints them.
pub fn read(lookup: Lookup<'_>, input: &[u8]) -> Result<(), String> {
    parse(lookup, input).map_err(|error| error.to_json("1.1.0"))
}

fn parse(lookup: Lookup<'_>, input: &[u8]) -> Result<(), CniError> {
    let cleanup = Config::parse_for_cleanup(input).map(|config| (config.socket, config.mode)).ok();
    let config = Config::parse(input)?;
    assert_eq!(cleanup, Some((config.socket.clone(), config.mode)), "DEL reaches the same daemon as ADD");
    maintenance::known(input)?;
    let previous = CniResult::previous(&config)?.unwrap_or_default();
    let attachment = environment::attachment(lookup)?;
    let name = attachment.interface.as_str();
    let read = (previous.expected(name), previous.addresses(name));
    let round_trip = round_trip(&previous);
    assert_eq!((round_trip.expected(name), round_trip.addresses(name)), read, "a result reads as it was written");
    if let Some(given) = &config.runtime.pod_annotations {
        annotations::validate(&attachment.pod.name, given)?;
    }
    let routes = pod_options::routes(&config)?;
    pod_options::reject_mac(&config, &attachment)?;
    pod_options::address(&config, &attachment)?;
    assert_round_trip(&CniResult::of_addresses(&config, &[], &routes));
    config.require("1.1.0", "GC")
}

fn assert_round_trip(result: &CniResult) {
    drop(round_trip(result));
}

fn round_trip(result: &CniResult) -> CniResult {
    let json = result.to_json().expect("a result can be written");
    serde_json::from_str(&json).expect("a result can be read")
}
