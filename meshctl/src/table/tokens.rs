//! `meshctl token list`.

use meshwork_api::credentials::{TokenList, TokenReport};

use super::{Width, columns, peer};
use crate::token::describe_limits;
use crate::units::age;
use crate::units::sanitize;

pub(crate) fn tokens(tokens: &TokenList, width: Width) -> String {
    let rows = tokens.tokens.iter().map(|TokenReport { info: token, ephemeral, .. }| {
        [
            token.id.clone(),
            peer(width, &token.issuer, &token.issuer_nickname),
            age(token.expires_in_s as f64),
            token.max_uses.map_or_else(|| token.uses.to_string(), |max_uses| format!("{}/{max_uses}", token.uses)),
            token.cluster.clone().unwrap_or_default(),
            if token.restricted { "cluster" } else { "mesh" }.to_owned(),
            if *ephemeral { "ephemeral" } else { "permanent" }.to_owned(),
        ]
    });
    let limits = tokens
        .tokens
        .iter()
        .filter_map(|it| Some(format!("{} certifies {}", it.info.id, describe_limits(it.limits.as_ref()?))));
    columns(["ID", "ISSUER", "EXPIRES IN", "USES", "CLUSTER", "SECRET", "NODES"], rows)
        + &String::from_iter(limits.map(|line| sanitize(&line) + "\n"))
}
