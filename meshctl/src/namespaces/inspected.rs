//! The `inspect` format that Docker and podman share.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;

use super::{Container, Runtime, labels, matches_container};

/// The relevant fields.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Inspected {
    id: String,
    name: String,
    state: State,
    config: Config,
    host_config: HostConfig,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    pid: u32,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    #[serde(default)]
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig {
    #[serde(default)]
    dns: Option<Vec<String>>,
}

impl Inspected {
    /// The container, if it really matches: both runtimes also accept very short ID prefixes.
    pub(super) fn named(self, reference: &str, runtime: Runtime) -> Option<Container> {
        // Docker's names begin with a slash.
        let name = self.name.trim_start_matches('/').to_owned();
        let servers = self.host_config.dns.unwrap_or_default();
        matches_container(reference, &name, &self.id).then(|| Container {
            reference: format!("{}:{name}", runtime.prefix()),
            id: self.id,
            pid: self.state.pid,
            labels: labels(self.config.labels.unwrap_or_default()),
            nameservers: Some(servers.iter().filter_map(|server| server.parse::<IpAddr>().ok()).collect()),
            name,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Docker 20.10, shortened.
    const DOCKER: &str = r#"{"Id":"65f9cf80cc8998ae3ffd318deccaed9a1dfb0b5f368a72d7987d8c79f9b3d180","Created":
        "2026-12-23T21:11:48.384205945Z","Path":"/bin/busybox","Args":["sleep","1000"],"State":{"Status":"running",
        "Running":true,"Paused":false,"Pid":111,"ExitCode":0,"Error":""},"Name":"/web","HostConfig":{"Binds":null,
        "NetworkMode":"default","Dns":["169.254.67.53"],"DnsOptions":[]},"Config":{"Hostname":"65f9cf80cc89",
        "Labels":{"app":"web","org.opencontainers.image.title":"a b c"}}}"#;

    /// Podman 4.3, shortened.
    const PODMAN: &str = r#"{"Id":"0c4c51465399ac1a6088611c02bc841cf1545a1da7cc341d9fcf3a102f0cf470","State":{"OciVersion":
        "1.0.2-dev","Status":"exited","Running":false,"Pid":0,"ConmonPid":146},"Name":"lone","Config":{"Labels":null},
        "HostConfig":{"NetworkMode":"none","Dns":[]}}"#;

    fn named(text: &str, reference: &str, runtime: Runtime) -> Option<Container> {
        serde_json::from_str::<Inspected>(text).unwrap().named(reference, runtime)
    }

    #[test]
    fn docker_and_podman_output_is_parsed() {
        let web = named(DOCKER, "web", Runtime::Docker).unwrap();
        assert_eq!((web.reference.as_str(), web.name.as_str(), web.pid), ("docker:web", "web", 111));
        assert_eq!(web.labels, BTreeMap::from([("app".to_owned(), "web".to_owned())]));
        assert_eq!(web.nameservers, Some(vec!["169.254.67.53".parse().unwrap()]));
        let lone = named(PODMAN, "0c4c51465399", Runtime::Podman).unwrap();
        assert_eq!((lone.reference.as_str(), lone.pid), ("podman:lone", 0));
        assert_eq!(named(PODMAN, "0c4c", Runtime::Podman), None, "a short ID prefix does not match");
    }
}
