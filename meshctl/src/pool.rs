//! `meshctl pool`: creates, lists and removes address pools.

use std::net::Ipv4Addr;

use clap::Subcommand;
use ipnet::Ipv4Net;
use meshwork_api::client::Client;
use meshwork_api::model::{Done, PoolRemoval, PoolRequest, Pools};

use crate::cli::Global;
use crate::help::examples;
use crate::output::print;
use crate::resource::{self, Resource};
use crate::table;

#[derive(Debug, Subcommand)]
pub(crate) enum PoolCommand {
    /// Create a pool on all nodes, and print its CIDR
    ///
    /// Succeeds if a matching pool exists.
    #[command(after_help = examples(&["pool create web", "pool create db 10.40.0.0/24 --isolated"]))]
    Create {
        /// 1 to 63 letters, digits, `-`, `_` or `.`
        name: String,
        /// Unused part of the mesh's IPv4 range [default: derived from the name]
        #[arg(value_parser = parse_cidr)]
        cidr: Option<Ipv4Net>,
        /// Size of the derived CIDR [default: 20, or more in small ranges]
        #[arg(long, value_name = "BITS", conflicts_with = "cidr")]
        prefix_length: Option<u8>,
        /// Block traffic between the pool's pods and all other pods
        #[arg(long)]
        isolated: bool,
    },
    /// List pools with their usage, source and conflicts
    ///
    /// With --wait, waits until a pool exists and no problem is reported.
    #[command(visible_alias = "ls")]
    List,
    /// Remove a pool from all nodes
    #[command(visible_alias = "rm")]
    Remove {
        /// Name from `meshctl pool list`
        name: String,
        /// Remove it even if pods use it; they keep their addresses and their isolation
        #[arg(long)]
        force: bool,
        /// Remove only the definitions of this name that lost a conflict
        #[arg(long)]
        superseded: bool,
    },
}

fn parse_cidr(text: &str) -> Result<Ipv4Net, String> {
    text.parse::<Ipv4Net>().map_err(|_| match text.parse::<Ipv4Addr>() {
        Ok(address) => format!("add a prefix length, as in {address}/24"),
        Err(_) => "expected an IPv4 CIDR, such as 10.40.0.0/24".to_owned(),
    })
}

pub(crate) fn run(global: &Global, client: &Client, command: Option<&PoolCommand>) -> anyhow::Result<bool> {
    match command.unwrap_or(&PoolCommand::List) {
        &PoolCommand::Create { ref name, cidr, prefix_length, isolated } => {
            let pool = client.create_pool(&PoolRequest { name: name.clone(), cidr, prefix_length, isolated })?;
            print(global.output, &pool, |pool, _| format!("{}\n", pool.cidr))?;
        }
        PoolCommand::List => {
            let pools: Pools = resource::read(client, global.wait.then(|| global.timeout()))?;
            print(global.output, &pools, table::pools)?;
            return Ok(pools.is_complete() || !global.wait);
        }
        &PoolCommand::Remove { ref name, force, superseded } => {
            client.remove_pool(&PoolRemoval { name: name.clone(), force, superseded })?;
            print(global.output, &Done {}, |_, _| String::new())?;
        }
    }
    Ok(true)
}

impl Resource for Pools {
    const ROUTE: &str = "/v1/pools";

    fn awaited(&self) -> Option<String> {
        let problem = self.problems.first().map(|problem| format!("pools without problems: {problem}"));
        problem.or_else(|| self.pools.is_empty().then(|| "a pool".to_owned()))
    }
}
