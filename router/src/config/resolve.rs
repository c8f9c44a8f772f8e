//! Turns [`Flags`] into a [`Config`]: merges the configuration file, applies defaults and validates each value.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use meshwork_api::policy::PolicyWait;
use meshwork_wire::record::Encryption;

use super::ring_start::{ring_start, with_seeds};
use super::{
    Config, ConfigError, DEFAULT_METRICS_LISTEN, DEFAULT_MULTICAST_LIMIT, DEFAULT_PORT, DEFAULT_RELAY_LIMIT,
    DEFAULT_STATE_DIR, DEFAULT_VXLAN_PORT, Flags, Listen, MAX_POD_MTU, MAX_TRUSTED_SUBNETS, MIN_POD_MTU, Multicast,
    Target, other_ranges, pools, ranges, service_ranges,
};

impl Flags {
    /// Fills unset values from the configuration file and the defaults, then validates the result.
    ///
    /// # Errors
    /// [`ConfigError`] names the setting and what to change.
    pub fn resolve(self, host_name: &str) -> Result<Config, ConfigError> {
        let file = self.config.as_deref().map(read_file).transpose()?.unwrap_or_default();
        let flags = self.or(file);
        let (range4, range6) = ranges(&flags.ipam_range)?;
        let peers = targets(&flags.peer)?;
        let dns = super::dns::dns(&flags, [range4.into(), range6.into()])?;
        let (ring_start, seeds) = ring_start(flags.ipam_init.as_deref(), flags.ipam_elect, &peers)?;
        let own_ranges = [range4.into(), range6.into()];
        let service_ranges = service_ranges(own_ranges, flags.service_range)?;
        let config = Config {
            log: flags.log.unwrap_or_else(|| "info".to_owned()),
            nickname: name("--nickname", flags.nickname.unwrap_or_else(|| host_name.to_owned()))?,
            cluster: name("--cluster", flags.cluster.unwrap_or_else(|| "default".to_owned()))?,
            cluster_uid: flags.cluster_uid.map_or_else(|| Ok(String::new()), |uid| name("--cluster-uid", uid))?,
            node_uid: flags.node_uid.map_or_else(|| Ok(String::new()), |uid| name("--node-uid", uid))?,
            state_dir: flags.state_dir.unwrap_or_else(|| DEFAULT_STATE_DIR.into()),
            socket: flags.socket.unwrap_or_else(|| meshwork_api::model::DEFAULT_SOCKET.into()),
            listen: flags.listen.map_or(Listen::Any, Listen::Exactly),
            advertise: advertised(flags.advertise)?,
            peers: with_seeds(peers, &seeds),
            secret_files: flags.secret_file,
            cluster_secrets: cluster_secrets(&flags.cluster_secret)?,
            encryption: encryption(flags.encryption.as_deref(), &flags.trusted_subnet)?,
            trusted: flags.trusted_subnet,
            vxlan_port: vxlan_port(flags.vxlan_port, flags.listen.map_or(DEFAULT_PORT, |address| address.port()))?,
            other_ranges: other_ranges(&[&own_ranges, &service_ranges[..]].concat(), &flags.other_range)?,
            service_ranges,
            pools: pools(range4, &flags.ipam_pool)?,
            policy_wait: policy_wait(flags.policy_wait.as_deref())?,
            range4,
            range6,
            ring_start,
            seeds,
            dns_host: flags.dns_host && dns.is_some(),
            dns,
            metrics_listen: flags.metrics_listen.unwrap_or(DEFAULT_METRICS_LISTEN),
            mtu: mtu(flags.mtu)?,
            relay_limit: flags.relay_limit.unwrap_or(DEFAULT_RELAY_LIMIT),
            multicast: multicast(flags.multicast.as_deref())?,
            multicast_limit: flags.multicast_limit.unwrap_or(DEFAULT_MULTICAST_LIMIT),
            discovery: !flags.no_discovery,
            meaningless: Vec::new(),
            purge: flags.purge,
            check: flags.check,
            takeover: flags.takeover,
        };
        Ok(config)
    }

    /// Parses the text of a TOML configuration file.
    ///
    /// # Errors
    /// Describes the syntax error, unknown key or invalid value.
    pub fn parse_file(text: &str) -> Result<Self, String> {
        meshwork_settings::from_toml(text)
    }

    fn or(self, file: Self) -> Self {
        fn list<T>(given: Vec<T>, otherwise: Vec<T>) -> Vec<T> {
            if given.is_empty() { otherwise } else { given }
        }
        Self {
            config: self.config,
            log: self.log.or(file.log),
            nickname: self.nickname.or(file.nickname),
            cluster: self.cluster.or(file.cluster),
            cluster_uid: self.cluster_uid.or(file.cluster_uid),
            node_uid: self.node_uid.or(file.node_uid),
            state_dir: self.state_dir.or(file.state_dir),
            socket: self.socket.or(file.socket),
            listen: self.listen.or(file.listen),
            advertise: list(self.advertise, file.advertise),
            peer: list(self.peer, file.peer),
            secret_file: list(self.secret_file, file.secret_file),
            cluster_secret: list(self.cluster_secret, file.cluster_secret),
            encryption: self.encryption.or(file.encryption),
            trusted_subnet: list(self.trusted_subnet, file.trusted_subnet),
            vxlan_port: self.vxlan_port.or(file.vxlan_port),
            ipam_range: list(self.ipam_range, file.ipam_range),
            service_range: list(self.service_range, file.service_range),
            other_range: list(self.other_range, file.other_range),
            ipam_pool: list(self.ipam_pool, file.ipam_pool),
            ipam_init: self.ipam_init.or(file.ipam_init),
            ipam_elect: self.ipam_elect.or(file.ipam_elect),
            dns_listen: list(self.dns_listen, file.dns_listen),
            dns_domain: self.dns_domain.or(file.dns_domain),
            dns_upstream: list(self.dns_upstream, file.dns_upstream),
            dns_allow: list(self.dns_allow, file.dns_allow),
            dns_takeover: self.dns_takeover || file.dns_takeover,
            dns_cluster_domain: self.dns_cluster_domain.or(file.dns_cluster_domain),
            dns_host: self.dns_host || file.dns_host,
            no_dns: self.no_dns || file.no_dns,
            kubeconfig: self.kubeconfig.or(file.kubeconfig),
            metrics_listen: self.metrics_listen.or(file.metrics_listen),
            mtu: self.mtu.or(file.mtu),
            relay_limit: self.relay_limit.or(file.relay_limit),
            multicast: self.multicast.or(file.multicast),
            multicast_limit: self.multicast_limit.or(file.multicast_limit),
            no_discovery: self.no_discovery || file.no_discovery,
            policy_wait: self.policy_wait.or(file.policy_wait),
            purge: self.purge,
            check: self.check,
            takeover: self.takeover,
            idle: self.idle,
        }
    }
}

fn read_file(path: &Path) -> Result<Flags, ConfigError> {
    let text = meshwork_settings::read_file(path)
        .map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })?;
    Flags::parse_file(&text).map_err(|message| ConfigError::File { path: path.to_owned(), message })
}

fn advertised(endpoints: Vec<SocketAddr>) -> Result<Vec<SocketAddr>, ConfigError> {
    match endpoints.iter().find(|at| at.ip().is_unspecified() || at.ip().is_multicast() || at.port() == 0) {
        Some(at) => {
            Err(ConfigError::value("--advertise", format!("peers cannot dial {at}; give a unicast address and a port")))
        }
        None => Ok(endpoints),
    }
}

/// Names are gossiped and printed in tables, so they must be short and free of control characters.
fn name(setting: &'static str, text: String) -> Result<String, ConfigError> {
    if text.is_empty() || text.len() > 253 || text.chars().any(|c| c.is_control() || c.is_whitespace()) {
        return Err(ConfigError::value(setting, "invalid name; use 1 to 253 bytes without whitespace"));
    }
    Ok(text)
}

/// Parses the `CLUSTER=FILE` values of `--cluster-secret`.
fn cluster_secrets(given: &[String]) -> Result<Vec<(String, PathBuf)>, ConfigError> {
    const SETTING: &str = "--cluster-secret";
    let wrong = |text: &str| ConfigError::value(SETTING, format!("invalid value {text:?}; expected CLUSTER=FILE"));
    let read = |text: &String| {
        let (cluster, file) = text.split_once('=').filter(|(_, file)| !file.is_empty()).ok_or_else(|| wrong(text))?;
        Ok((name(SETTING, cluster.to_owned())?, PathBuf::from(file)))
    };
    given.iter().map(read).collect()
}

fn targets(given: &[String]) -> Result<Vec<Target>, ConfigError> {
    given.iter().map(|text| Target::parse(text).map_err(|message| ConfigError::value("--peer", message))).collect()
}

fn encryption(given: Option<&str>, trusted: &[IpNet]) -> Result<Encryption, ConfigError> {
    const SETTING: &str = "--encryption";
    match given {
        None | Some("required") => Ok(Encryption::Required),
        Some("trusted") if trusted.is_empty() => {
            Err(ConfigError::value(SETTING, "trusted mode needs a subnet; add --trusted-subnet"))
        }
        Some("trusted") if trusted.len() > MAX_TRUSTED_SUBNETS => {
            Err(ConfigError::value("--trusted-subnet", format!("too many subnets; use at most {MAX_TRUSTED_SUBNETS}")))
        }
        Some("trusted") => Ok(Encryption::Trusted),
        Some("off") => Ok(Encryption::Off),
        Some(other) => {
            Err(ConfigError::value(SETTING, format!("invalid mode {other:?}; use required, trusted or off")))
        }
    }
}

fn multicast(given: Option<&str>) -> Result<Multicast, ConfigError> {
    match given {
        None | Some("on") => Ok(Multicast::On),
        Some("off") => Ok(Multicast::Off),
        Some("broadcast") => Ok(Multicast::Broadcast),
        Some(other) => {
            Err(ConfigError::value("--multicast", format!("invalid mode {other:?}; use on, off or broadcast")))
        }
    }
}

fn policy_wait(given: Option<&str>) -> Result<Option<PolicyWait>, ConfigError> {
    Ok(Some(match given {
        None => return Ok(None),
        Some("closed") => PolicyWait::Closed,
        Some("open") => PolicyWait::Open,
        Some("none") => PolicyWait::None,
        Some(other) => {
            return Err(ConfigError::value(
                "--policy-wait",
                format!("invalid mode {other:?}; use closed, open or none"),
            ));
        }
    }))
}

fn vxlan_port(given: Option<u16>, listen: u16) -> Result<u16, ConfigError> {
    match given.unwrap_or(DEFAULT_VXLAN_PORT) {
        0 => Err(ConfigError::value("--vxlan-port", "invalid port 0; use 1 to 65535")),
        port if port == listen => {
            Err(ConfigError::value("--vxlan-port", format!("port {port} is used by --listen; choose another")))
        }
        port => Ok(port),
    }
}

fn mtu(given: Option<u32>) -> Result<Option<u32>, ConfigError> {
    match given {
        Some(bytes) if !(MIN_POD_MTU..=MAX_POD_MTU).contains(&bytes) => {
            Err(ConfigError::value("--mtu", format!("invalid MTU {bytes}; use {MIN_POD_MTU} to {MAX_POD_MTU}")))
        }
        given => Ok(given),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use clap::Parser;

    use super::*;
    use crate::config::meaningless_variables;

    fn resolve(arguments: &[&str]) -> Result<Config, ConfigError> {
        let arguments = std::iter::once("meshd").chain(arguments.iter().copied());
        Flags::try_parse_from(arguments).expect("flags parse").resolve("host")
    }

    fn file(text: &str) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        file.write_all(text.as_bytes()).expect("written");
        file
    }

    #[test]
    fn unset_values_take_their_defaults() {
        let config = resolve(&[]).expect("valid");
        assert_eq!((config.nickname.as_str(), config.cluster.as_str()), ("host", "default"));
        assert_eq!(config.listen, Listen::Any);
        assert_eq!(config.encryption, Encryption::Required);
        assert!(config.discovery);
    }

    #[test]
    fn remote_cluster_ranges_must_not_overlap() {
        let config = resolve(&["--other-range", "10.64.0.0/12,fd4d:6573:6878::/48"]).expect("valid");
        assert_eq!((config.other_ranges.len(), config.overlay_ranges().len()), (2, 4));
        for wrong in ["10.32.4.0/24", "10.0.0.0/8", "10.64.0.0/12,10.65.0.0/16", "10.96.0.0/16"] {
            assert!(resolve(&["--service-range", "10.96.0.0/12", "--other-range", wrong]).is_err(), "{wrong}");
        }
    }

    #[test]
    fn cluster_secrets_need_a_name_and_a_file() {
        let config = resolve(&["--cluster-secret", "b=/run/b,c=/run/c=d"]).expect("valid");
        assert_eq!(config.cluster_secrets, [("b".to_owned(), "/run/b".into()), ("c".to_owned(), "/run/c=d".into())]);
        for wrong in ["b", "=/run/b", "b=", "a b=/run/b"] {
            assert!(resolve(&["--cluster-secret", wrong]).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_flag_overrides_the_file() {
        let file = file("nickname = \"from-file\"\ncluster = \"east\"\npeer = [\"a\", \"b:1\"]\nmtu = 1400\n");
        let path = file.path().to_str().expect("utf-8");
        let config = resolve(&["--config", path, "--nickname", "from-flag"]).expect("valid");
        assert_eq!((config.nickname.as_str(), config.cluster.as_str()), ("from-flag", "east"));
        assert_eq!((config.peers.len(), config.mtu), (2, Some(1400)));
    }

    #[test]
    fn an_endpoint_that_cannot_be_dialled_is_refused() {
        for (endpoint, usable) in
            [("192.0.2.1:1", true), ("0.0.0.0:6783", false), ("[::]:1", false), ("192.0.2.1:0", false)]
        {
            assert_eq!(resolve(&["--advertise", endpoint]).is_ok(), usable, "{endpoint}");
        }
    }

    #[test]
    fn every_variable_may_be_empty() {
        let flags: Flags = meshwork_settings::try_parse_from(["meshd"], |_| Some("".into())).expect("valid");
        assert_eq!(format!("{flags:?}"), format!("{:?}", Flags::default()));
    }

    #[test]
    fn unknown_keys_and_damaged_files_are_refused() {
        for text in ["nikname = \"x\"", "nickname = ", "mtu = \"big\"", "purge = true"] {
            let file = file(text);
            let path = file.path().to_str().expect("utf-8");
            assert!(matches!(resolve(&["--config", path]), Err(ConfigError::File { .. })), "{text}");
        }
        assert!(matches!(resolve(&["--config", "/dev/zero"]), Err(ConfigError::Unreadable { .. })));
        assert!(matches!(resolve(&["--config", "/nonexistent"]), Err(ConfigError::Unreadable { .. })));
    }

    #[test]
    fn encryption_modes_and_trusted_subnets_are_parsed() {
        let config = resolve(&["--encryption", "off"]).expect("valid");
        assert_eq!((config.encryption, config.vxlan_port), (Encryption::Off, 6784));
        let trusted = ["--encryption", "trusted", "--trusted-subnet", "10.0.0.0/8,fd00::/8", "--vxlan-port", "4789"];
        let config = resolve(&trusted).expect("valid");
        assert_eq!((config.encryption, config.trusted.len(), config.vxlan_port), (Encryption::Trusted, 2, 4789));
    }

    #[test]
    fn the_metrics_port_is_optional() {
        let listen = |text| resolve(&["--metrics-listen", text]).expect("valid").metrics_listen.to_string();
        assert_eq!(
            [listen("192.0.2.1:99"), listen("192.0.2.1"), listen("2001:db8::1")],
            ["192.0.2.1:99", "192.0.2.1:6782", "[2001:db8::1]:6782"]
        );
    }

    #[test]
    fn flags_and_the_file_declare_the_same_pools() {
        assert!(resolve(&["--service-range", "10.96.0.0/12,fd00:96::/112"]).is_ok());
        let of =
            |config: &Config| config.pools.iter().map(|(name, prefix)| format!("{name}={prefix}")).collect::<Vec<_>>();
        let named = ["db=10.32.9.0/24", "web=10.32.8.0/24"];
        let flags = resolve(&["--ipam-pool", named[0], "--ipam-pool", named[1]]).expect("valid");
        assert_eq!(of(&flags), named);
        let file = file(&format!("ipam-pool = [{:?}, {:?}]\n", named[0], named[1]));
        assert_eq!(of(&resolve(&["--config", file.path().to_str().expect("utf-8")]).expect("valid")), named);
    }

    #[test]
    fn unknown_variables_are_reported() {
        let names = ["MESHD_NIKNAME", "MESHD_NICKNAME", "MESHD_SERVICE_HOST", "MESHD_PORT_6783_UDP", "HOME"];
        assert_eq!(meaningless_variables(names.map(String::from).into_iter()), ["MESHD_NIKNAME"]);
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        for (flag, value) in [
            ("--encryption", "trusted"),
            ("--encryption", "none"),
            ("--vxlan-port", "0"),
            ("--ipam-init", "consensus=3"),
            ("--ipam-init", "later"),
            ("--service-range", "10.40.0.0/16"),
            ("--service-range", "10.0.0.0/8"),
            ("--ipam-pool", "web"),
            ("--ipam-pool", "web=10.0.0.0/24"),
            ("--mtu", "900"),
            ("--peer", "a b"),
            ("--nickname", ""),
            ("--node-uid", "a b"),
        ] {
            let error = resolve(&[flag, value]).expect_err("refused").to_string();
            assert!(error.starts_with(flag), "{error}");
        }
    }
}
