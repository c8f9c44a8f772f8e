//! `meshctl token`: creates, lists and revokes join tokens.

use anyhow::{Context as _, bail};
use clap::Subcommand;
use meshwork_api::client::Client;
use meshwork_api::credentials::{NewToken, TokenList, TokenOptions, TokenRequest, TokenRevocation};
use meshwork_api::model::{Done, StatusReport};
use meshwork_api::trust::{TokenLimits, TrustMode};
use meshwork_credentials::ledger::{MAX_TTL_S, MAX_USES};

use crate::cli::Global;
use crate::help::examples;
use crate::membership::addresses;
use crate::output::print;
use crate::table;
use crate::trust::ClaimArguments;
use crate::units::age;

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Print a token with which hosts or clusters join this mesh
    ///
    /// The token contains no mesh secret. This node confirms each use, so it must stay in the mesh until then.
    #[command(after_help = examples(&["token create > token", "token create --ttl 10m --uses 1 --cluster west", "token create --prefix-length 24 --namespace shop --label site=store-7"]))]
    Create {
        /// Lifetime, such as 10m or 7d; at most 365 days
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = lifetime)]
        ttl: u32,
        /// Number of hosts or clusters that may join [default: unlimited]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_USES)))]
        uses: Option<u32>,
        /// Cluster that joiners belong to; if it has its own secret, they get only that
        #[arg(long, value_name = "NAME")]
        cluster: Option<String>,
        /// Make the hosts that join ephemeral: they leave on shutdown, and are removed automatically after a silence
        #[arg(long)]
        ephemeral: bool,
        /// Address at which joiners reach the mesh, as HOST or HOST:PORT; repeatable [default: live peers and TCP listeners]
        #[arg(long, value_name = "HOST", value_delimiter = ',')]
        address: Vec<String>,
        /// Give each host an IPv4 range of its own, of this size. This and the following options need a locked mesh
        #[arg(long, value_name = "BITS", value_parser = clap::value_parser!(u8).range(16..=28))]
        prefix_length: Option<u8>,
        #[command(flatten)]
        claims: Box<ClaimArguments>,
    },
    /// List the valid tokens of the mesh
    List,
    /// Invalidate a token; nodes that have joined with it stay
    Revoke {
        /// ID from `meshctl token list`
        id: String,
    },
}

pub(crate) fn lifetime(text: &str) -> Result<u32, String> {
    if text.contains('M') {
        return Err("the unit M is ambiguous; use m for minutes or d for days".to_owned());
    }
    meshwork_settings::seconds(1..=MAX_TTL_S)(text)
}

pub(crate) fn describe_limits(limits: &TokenLimits) -> String {
    let mut claims = limits.claims.clone();
    claims.ranges.retain(|range| limits.prefix_length.is_none() || range.addr().is_ipv6());
    let own = limits.prefix_length.map(|length| format!("its own /{length}; ")).unwrap_or_default();
    format!("{} for {own}{claims}", if claims.name.is_empty() { "each host" } else { &claims.name })
}

pub(crate) fn run(global: &Global, client: &Client, command: &TokenCommand) -> anyhow::Result<()> {
    match command {
        TokenCommand::Create { ttl, uses, cluster, ephemeral, address, prefix_length, claims } => {
            let (status, mut limits) = (client.get::<StatusReport>("/v1/status")?, TokenLimits::default());
            limits.prefix_length = *prefix_length;
            claims.apply(&mut limits.claims);
            let limits = Some(limits).filter(|limits| *limits != TokenLimits::default());
            if limits.is_some() && status.trust == TrustMode::Open {
                bail!(
                    "cannot create the token: an open mesh cannot limit its hosts; lock it first with `meshctl trust enable`"
                );
            }
            let addresses = addresses::choose(client, &status, address).context("cannot create the token")?;
            let request = TokenRequest { ttl_s: *ttl, uses: *uses, cluster: cluster.clone(), addresses };
            let mut options = TokenOptions::new(request, *ephemeral);
            options.limits = limits;
            let created: NewToken = client.post("/v1/tokens", &options)?;
            if *ephemeral && !created.report.ephemeral {
                client.post::<_, Done>("/v1/tokens/revoke", &TokenRevocation { id: created.report.info.id })?;
                bail!("cannot create the token: this node's meshd does not support --ephemeral; upgrade it");
            }
            match cluster.as_ref().filter(|_| created.report.info.restricted) {
                Some(name) => eprintln!("meshctl: the token grants only the secret of cluster {name}"),
                None if status.trust == TrustMode::Enforce => {}
                None => eprintln!("meshctl: the token grants this node's mesh secret and all of its cluster secrets"),
            }
            if let Some(limits) = &created.report.limits {
                let condition =
                    if status.trust == TrustMode::Audit { " (not binding before `meshctl trust enforce`)" } else { "" };
                eprintln!("meshctl: the token certifies {}{condition}", describe_limits(limits));
            }
            eprintln!("meshctl: the token expires in {}", age(f64::from(*ttl)));
            print(global.output, &created, |created, _| format!("{}\n", created.token))
        }
        TokenCommand::List => print(global.output, &client.get::<TokenList>("/v1/tokens")?, table::tokens),
        TokenCommand::Revoke { id } => {
            let done: Done = client.post("/v1/tokens/revoke", &TokenRevocation { id: id.clone() })?;
            print(global.output, &done, |_, _| String::new())
        }
    }
}
