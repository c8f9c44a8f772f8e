//! The command line of `meshctl trust`, and the options that it shares with `token create`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use ipnet::{IpNet, Ipv4Net};
use meshwork_api::trust::{Claims, Role};

use crate::help::examples;

#[derive(Debug, Args)]
pub(crate) struct TrustArguments {
    #[command(subcommand)]
    pub(crate) command: TrustCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TrustCommand {
    /// Show the administrators, each node's certificate and what it would be refused
    Status,
    /// Certify the present members, and start in audit mode
    ///
    /// The signer becomes an administrator. Nothing is refused until `meshctl trust enforce`.
    #[command(after_help = examples(&["trust enable --admin node-2", "trust enable --key admin.key --admin node-1,node-2"]))]
    Enable {
        /// Further administrator, as a node's name or a key's ID; repeatable
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        admin: Vec<String>,
        /// Range from which edge hosts get their own [default: an unused /16]
        #[arg(long, value_name = "CIDR")]
        edge_range: Option<Ipv4Net>,
        #[command(flatten)]
        signing: Signing,
    },
    /// Refuse everything outside the certificates
    Enforce {
        /// Proceed although nodes would be cut off
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        signing: Signing,
    },
    /// Return to audit mode
    Audit(Signing),
    /// Issue a certificate, or replace the given parts of one
    ///
    /// An option replaces its whole list. An empty value, as in --role=, clears a list.
    #[command(after_help = examples(&["trust certify node-3 --role inspect,pools", "trust certify store-7 --route 192.168.7.0/24"]))]
    Certify {
        /// Name or ID of a node or key
        peer: String,
        /// Cluster [default: the present one]
        #[arg(long, value_name = "NAME")]
        cluster: Option<String>,
        /// Pod range that it may use or issue; repeatable. Ranges of the other address family are kept
        #[arg(long, value_name = "CIDR", value_delimiter = ',')]
        range: Vec<IpNet>,
        /// Proceed although nodes would be cut off, as before a change of their settings
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        claims: ClaimArguments,
        #[command(flatten)]
        signing: Signing,
    },
    /// Add and remove administrators
    #[command(subcommand)]
    Admin(AdminCommand),
    /// Replace the range from which edge hosts get their own
    EdgeRange {
        /// It must contain the ranges of all edge hosts
        range: Ipv4Net,
        #[command(flatten)]
        signing: Signing,
    },
    /// Write a new key for --key to a file, and print its ID
    Keygen {
        /// A file that does not exist yet
        file: PathBuf,
    },
    /// Replace administrators whose keys are lost
    ///
    /// The signer becomes an administrator. Every other node needs `meshctl trust accept`. Traffic is not interrupted.
    Recover {
        /// Further administrator, as a node's name or a key's ID; repeatable
        #[arg(long, value_name = "NAME", value_delimiter = ',')]
        admin: Vec<String>,
        #[command(flatten)]
        signing: Signing,
    },
    /// Make this node follow a root that its administrators have not signed
    Accept {
        /// ID from `meshctl trust recover`, or from `meshctl trust status` on a node that has the right root
        root: String,
    },
    /// Make this node open again, and discard its certificates and revocations
    Reset {
        /// Proceed although certificates are enforced
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    /// Add administrators
    Add {
        /// Name of a node, or ID of a key
        #[arg(required = true, value_name = "NAME", value_delimiter = ',')]
        names: Vec<String>,
        #[command(flatten)]
        signing: Signing,
    },
    /// Remove administrators, and sign their certificates and revocations again
    Remove {
        /// Name of a node, or ID of a key
        #[arg(required = true, value_name = "NAME", value_delimiter = ',')]
        names: Vec<String>,
        /// Void what they have signed instead, as for a stolen key; their nodes are cut off until they are certified again
        #[arg(long)]
        discard: bool,
        #[command(flatten)]
        signing: Signing,
    },
}

#[derive(Debug, Default, Args)]
pub(crate) struct Signing {
    /// Sign with the key in this file instead of this node's identity; - reads standard input
    #[arg(long, value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,
    /// Show what would be signed, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// The parts of a certificate. An empty value is `None`.
#[derive(Debug, Args)]
pub(crate) struct ClaimArguments {
    /// Node name in the certificate [default: the node's own]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Namespace of its pods, names and exports, or '*' for any; repeatable
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    namespace: Vec<String>,
    /// Label that its pods carry as certified.meshwork/KEY; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', value_parser = optional(label))]
    label: Vec<Option<(String, String)>>,
    /// Subnet that it may advertise; repeatable
    #[arg(long, value_name = "CIDR", value_delimiter = ',', value_parser = optional(route))]
    route: Vec<Option<IpNet>>,
    /// Role: issue, inspect or pools; repeatable
    #[arg(long, value_name = "ROLE", value_delimiter = ',', value_parser = optional(role))]
    role: Vec<Option<Role>>,
}

impl ClaimArguments {
    /// Replaces the parts that are given.
    pub(crate) fn apply(&self, claims: &mut Claims) {
        fn replace<T: Clone, C: FromIterator<T>>(part: &mut C, given: &[Option<T>]) {
            if !given.is_empty() {
                *part = given.iter().flatten().cloned().collect();
            }
        }
        if let Some(name) = &self.name {
            claims.name.clone_from(name);
        }
        // An unset shell variable must not lift the limit, so that takes a word of its own.
        let namespaces = self.namespace.iter().map(|name| (name != "*").then(|| name.trim().to_owned()));
        replace(&mut claims.namespaces, &Vec::from_iter(namespaces));
        replace(&mut claims.labels, &self.label);
        replace(&mut claims.routes, &self.route);
        replace(&mut claims.roles, &self.role);
    }
}

fn optional<T>(parse: fn(&str) -> Result<T, &'static str>) -> impl Fn(&str) -> Result<Option<T>, &'static str> + Clone {
    move |text| Some(text.trim()).filter(|text| !text.is_empty()).map(parse).transpose()
}

fn label(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("expected KEY=VALUE")
}

fn route(text: &str) -> Result<IpNet, &'static str> {
    text.parse().map_err(|_| "expected a prefix such as 192.168.7.0/24")
}

fn role(text: &str) -> Result<Role, &'static str> {
    let role = serde_json::from_value(text.to_lowercase().into()).ok();
    role.filter(|role| *role != Role::Unknown).ok_or("expected issue, inspect or pools")
}
