//! Settings of the TCP fallback.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};

use clap::{Args, ValueEnum};

use super::proxy::Proxy;
use super::{ConfigError, Target, help};

/// Addresses that a listener publishes, and that others use of its record.
pub(crate) const MAX_TCP_ENDPOINTS: usize = 4;

/// How the node reaches members, and is reached, where UDP is blocked.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = help::PEERING)]
pub(crate) struct TcpSettings {
    /// Accept members that cannot use UDP on this TCP port, such as 443 [default: no listener]
    #[arg(long, env = "MESHD_TCP_LISTEN", value_name = "[ADDR:]PORT", value_parser = listen_address)]
    tcp_listen: Option<SocketAddr>,

    /// Advertise this address of the TCP listener; repeatable [default: the advertised addresses, with its port]
    #[arg(long, env = "MESHD_TCP_ADVERTISE", value_name = "HOST:PORT", value_delimiter = ',', value_parser = advertised)]
    tcp_advertise: Vec<Target>,

    /// Connect to peers over TCP when they do not answer on UDP (auto), or never (off)
    #[arg(long, env = "MESHD_TCP_FALLBACK", value_name = "MODE", value_enum, default_value_t)]
    #[arg(hide_possible_values = true)]
    tcp_fallback: Mode,

    /// Make those connections through this HTTP proxy, as `http://[USER:PASSWORD@]HOST:PORT`, or none; NO_PROXY lists
    /// exceptions [default: HTTPS_PROXY]
    #[arg(long, env = "MESHD_TCP_PROXY", value_name = "URL", hide_env_values = true)]
    tcp_proxy: Option<ProxyUrl>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
enum Mode {
    #[default]
    #[value(aliases = ["on", "true"])]
    Auto,
    #[value(alias = "false")]
    Off,
}

/// Parsed after clap has finished, because clap's errors quote the value and its password.
#[derive(Clone)]
struct ProxyUrl(String);

impl From<String> for ProxyUrl {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for ProxyUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProxyUrl(..)")
    }
}

/// The validated settings. The default neither listens nor dials.
#[derive(Debug, Clone, Default)]
pub(crate) struct TcpConfig {
    pub(crate) listen: Option<SocketAddr>,
    pub(crate) advertise: Vec<Target>,
    pub(crate) dials: bool,
    pub(crate) proxy: Option<Proxy>,
    /// Why `HTTPS_PROXY` is ignored, if it is invalid.
    pub(crate) proxy_problem: Option<&'static str>,
}

impl TcpSettings {
    /// The settings for outbound connections in `variable`, for a process that parses no command line.
    pub(crate) fn of_client(variable: impl Fn(&str) -> Option<String>) -> Result<TcpConfig, ConfigError> {
        let setting = |name| variable(name).map(|text| text.trim().to_owned()).filter(|text| !text.is_empty());
        let mode = setting("MESHD_TCP_FALLBACK").map(|text| Mode::from_str(&text, true)).transpose();
        let mode = mode.map_err(|_| ConfigError::value("--tcp-fallback", "expected auto or off"))?;
        let tcp_proxy = setting("MESHD_TCP_PROXY").map(ProxyUrl);
        Self { tcp_fallback: mode.unwrap_or_default(), tcp_proxy, ..Self::default() }.resolve(&variable)
    }

    /// `variable` reads the environment.
    pub(crate) fn resolve(&self, variable: impl Fn(&str) -> Option<String>) -> Result<TcpConfig, ConfigError> {
        if !self.tcp_advertise.is_empty() && self.tcp_listen.is_none() {
            return Err(ConfigError::value("--tcp-advertise", "there is no TCP listener; set --tcp-listen"));
        }
        if self.tcp_advertise.len() > MAX_TCP_ENDPOINTS {
            return Err(ConfigError::value("--tcp-advertise", format!("give at most {MAX_TCP_ENDPOINTS} addresses")));
        }
        let first = |names: [&str; 2]| names.into_iter().filter_map(&variable).find(|text| !text.trim().is_empty());
        let exceptions = first(["NO_PROXY", "no_proxy"]).unwrap_or_default();
        let mut proxy_problem = None;
        let proxy = match &self.tcp_proxy {
            Some(ProxyUrl(url)) if url.eq_ignore_ascii_case("none") => None,
            Some(ProxyUrl(url)) => {
                Some(Proxy::parse(url, &exceptions).map_err(|cause| ConfigError::value("--tcp-proxy", cause))?)
            }
            // The variable may be meant for other programs, so it must not keep the daemon from starting.
            None => first(["HTTPS_PROXY", "https_proxy"])
                .and_then(|url| Proxy::parse(&url, &exceptions).inspect_err(|cause| proxy_problem = Some(*cause)).ok()),
        };
        let dials = self.tcp_fallback == Mode::Auto;
        let proxy = proxy.filter(|_| dials);
        Ok(TcpConfig { listen: self.tcp_listen, advertise: self.tcp_advertise.clone(), dials, proxy, proxy_problem })
    }
}

fn listen_address(text: &str) -> Result<SocketAddr, &'static str> {
    let any = text.parse().map(|port: u16| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)));
    let address = any.or_else(|_| text.parse()).ok().filter(|address| address.port() > 0);
    address.ok_or("expected PORT, ADDR:PORT or [IPV6]:PORT, with a port from 1 to 65535")
}

fn advertised(text: &str) -> Result<Target, String> {
    let target = Target::parse(text)?;
    if target.to_string() == text { Ok(target) } else { Err("expected HOST:PORT or [IPV6]:PORT".to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    fn resolve(file: &str, https_proxy: &str) -> Result<TcpConfig, String> {
        let settings = meshwork_settings::from_toml::<Settings>(file)?;
        assert!(!format!("{settings:?}").contains("hunter2"));
        let config = settings.host.tcp.resolve(|name| (name == "https_proxy").then(|| https_proxy.to_owned()));
        config.map_err(|error| error.to_string())
    }

    #[test]
    fn the_listener_is_off_unless_it_has_a_port() {
        let listen = |file| resolve(file, "").map(|config| config.listen.map(|address| address.to_string()));
        assert_eq!(listen(""), Ok(None));
        assert_eq!(listen("tcp-listen = 443\ntcp-advertise = 'a.example:443'"), Ok(Some("[::]:443".to_owned())));
        for invalid in ["tcp-listen = 0", "tcp-advertise = 'a:1'", "tcp-listen = 1\ntcp-advertise = 'a'"] {
            assert!(listen(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_setting_overrides_the_variable_and_errors_hide_the_password() {
        let proxy =
            |file, variable| resolve(file, variable).map(|config| config.proxy.map(|proxy| proxy.address().port));
        assert_eq!(proxy("", "http://a:1"), Ok(Some(1)));
        assert_eq!(proxy("tcp-proxy = 'http://u:hunter2@b:2'", "http://a:1"), Ok(Some(2)));
        assert_eq!(proxy("tcp-proxy = 'none'", "http://a:1"), Ok(None));
        assert_eq!(proxy("", "socks5://a:1"), Ok(None));
        assert!(resolve("", "socks5://a:1").unwrap().proxy_problem.is_some());
        let error = proxy("tcp-proxy = 'socks5://u:hunter2@b:2'", "").unwrap_err();
        assert!(error.starts_with("--tcp-proxy") && !error.contains("hunter2"), "{error}");
    }
}
