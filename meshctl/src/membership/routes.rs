//! The subnet route options of `meshctl join`.

use clap::Args;

/// The daemon's preflight check validates the values.
#[derive(Debug, Clone, Default, Args)]
pub(super) struct RouteArguments {
    /// Forward traffic from the mesh to this network, such as the host's VPC or LAN; repeatable
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    advertise_route: Vec<String>,
    /// Name the site of the advertised networks; advertisers with the same name are a failover pair
    #[arg(long, value_name = "NAME", requires = "advertise_route")]
    route_site: Option<String>,
    /// Forward to advertised networks without source NAT
    #[arg(long, requires = "advertise_route")]
    route_keep_source: bool,
    /// Reach this range only through members that advertise it; CIDR@NODE or CIDR@cluster:NAME limits which; repeatable
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    accept_route: Vec<String>,
}

impl RouteArguments {
    /// The lines for the configuration file.
    pub(super) fn settings(&self) -> serde_json::Result<String> {
        let mut text = String::new();
        for (key, values) in [("advertise-route", &self.advertise_route), ("accept-route", &self.accept_route)] {
            if !values.is_empty() {
                text += &format!("{key} = {}\n", serde_json::to_string(values)?);
            }
        }
        if let Some(name) = &self.route_site {
            text += &format!("route-site = {}\n", serde_json::to_string(name)?);
        }
        Ok(if self.route_keep_source { text + "route-keep-source = true\n" } else { text })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use crate::cli::{Cli, Command};

    #[test]
    fn the_options_become_settings() {
        let line = "meshctl join --advertise-route 10.1.0.0/16,fd00::/64 --route-site hq --route-keep-source \
                    --accept-route 10.2.0.0/16@a\"b";
        let Command::Join(join) = Cli::parse_from(line.split(' ')).command else { panic!("another command") };
        let expected = "advertise-route = [\"10.1.0.0/16\",\"fd00::/64\"]\naccept-route = [\"10.2.0.0/16@a\\\"b\"]\n\
                        route-site = \"hq\"\nroute-keep-source = true\n";
        assert_eq!(join.routes.settings().unwrap(), expected);
    }
}
