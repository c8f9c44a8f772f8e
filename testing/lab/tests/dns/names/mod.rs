//! The DNS server on each node. Checked with `dig`, `getent` and CoreDNS.

mod forwarding;
mod malformed;
mod mesh_zone;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use meshwork_lab::{Namespace, Progress, eventually};

/// The address that is the same on every node.
const SERVER: &str = "169.254.67.53";

const DEADLINE: Duration = Duration::from_secs(20);

/// The records that `dig +short` prints.
fn dig(place: &Namespace, server: &str, words: &[&str]) -> BTreeSet<String> {
    let at = format!("@{server}");
    let line = ["dig", &at, "+short", "+tries=1", "+time=5"].into_iter().chain(words.iter().copied());
    // `dig` fails without a response, which counts as no records.
    let output = place.output(line).unwrap();
    // Its diagnostics start with a semicolon.
    let response = String::from_utf8(output.stdout).unwrap();
    response.lines().filter(|line| !line.starts_with(';')).map(str::to_owned).collect()
}

/// The full output of `dig`.
fn dig_full(place: &Namespace, server: &str, words: &[&str]) -> String {
    let at = format!("@{server}");
    let line = ["dig", &at, "+tries=1", "+time=5"].into_iter().chain(words.iter().copied());
    String::from_utf8(place.output(line).unwrap().stdout).unwrap()
}

fn set(words: &[&str]) -> BTreeSet<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// Waits until a name has these records in every namespace, and returns the time taken.
fn wait_for_records(places: &[&Namespace], name: &str, wanted: &BTreeSet<String>) -> Duration {
    let started_at = Instant::now();
    for place in places {
        eventually(DEADLINE * 3, &format!("{name} to be {wanted:?}"), || {
            let response = dig(place, SERVER, &[name]);
            Ok(if response == *wanted {
                Progress::Done(())
            } else {
                Progress::Missing(format!("{}: {response:?}", place.name()))
            })
        })
        .unwrap();
    }
    started_at.elapsed()
}
